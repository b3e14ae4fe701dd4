package main

import (
	"github.com/spf13/cobra"

	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/command/backup"
	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/command/certificates"
	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/command/check"
	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/command/coordinator"
	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/command/dev"
	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/command/importer"
	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/command/member"
	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/command/node"
	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/command/placement"
	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/command/probe"
	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/command/repair"
	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/command/reshard"
	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/command/serve"
	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/command/snapshot"
	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/command/status"
	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/command/upgrade"
)

// commands returns the subcommands. Their packages in internal/command do not import each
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
		importer.Command(),
		snapshot.Command(),
		backup.Command(),
		check.Command(),
		probe.Command(),
		repair.Command(),
		upgrade.Command(),
		versionCommand(),
	}
}
