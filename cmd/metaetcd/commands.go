package main

import (
	"github.com/spf13/cobra"

	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/backup/backupcmd"
	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/certificates"
	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/check"
	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/coordinator"
	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/dev"
	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/importer/importercmd"
	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/member"
	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/node"
	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/placement"
	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/probe"
	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/repair"
	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/reshard"
	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/serve"
	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/snapshot/snapshotcmd"
	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/status"
	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/upgrade"
)

// commands returns the subcommands. Their packages under internal/ do not import each
// other, so what one needs of another is passed here.
func commands() []*cobra.Command {
	return []*cobra.Command{
		dev.Command(serve.Command().Flags()),
		certificates.Command(),
		node.Command(),
		serve.Command(),
		status.Command(),
		member.Command(reshard.AddCommand(), reshard.UpdateCommand(), reshard.RemoveCommand()),
		coordinator.Command(),
		reshard.Command(),
		placement.Command(),
		importercmd.Command(),
		snapshotcmd.Command(),
		backupcmd.Command(),
		check.Command(),
		probe.Command(),
		repair.Command(),
		upgrade.Command(),
		versionCommand(),
	}
}
