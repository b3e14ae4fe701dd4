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
	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/command/wipe"
)

// addCommands adds the subcommands to root, in the groups that its help shows. Their
// packages in internal/command do not import each other, so what one needs of another
// is passed here.
func addCommands(root *cobra.Command) {
	addGroup(root, "Setup Commands:",
		dev.Command(serve.Command().Flags()),
		certificates.Command(),
		node.Command(),
		serve.Command(),
	)
	addGroup(root, "Inspection Commands:",
		status.Command(),
		placement.Command(),
		check.Command(),
		probe.Command(),
	)
	addGroup(root, "Change and Repair Commands:",
		member.Command(reshard.AddCommand(), reshard.UpdateCommand(), reshard.RemoveCommand()),
		coordinator.Command(),
		reshard.Command(),
		repair.Command(),
		upgrade.Command(),
	)
	addGroup(root, "Backup and Import Commands:",
		backup.Command(),
		snapshot.Command(),
		importer.Command(),
		wipe.Command(),
	)
	root.AddCommand(versionCommand())
}

func addGroup(root *cobra.Command, title string, commands ...*cobra.Command) {
	root.AddGroup(&cobra.Group{ID: title, Title: title})
	for _, cmd := range commands {
		cmd.GroupID = title
	}
	root.AddCommand(commands...)
}
