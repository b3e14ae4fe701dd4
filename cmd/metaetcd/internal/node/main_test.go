package node_test

import (
	"context"
	"os"
	"os/signal"
	"syscall"
	"testing"

	"github.com/spf13/cobra"

	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/certificates"
	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/cli"
	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/coordinator"
	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/member"
	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/node"
	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/reshard"
	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/serve"
)

// commandEnv makes the test binary act as the command, so that nothing has to be built.
const commandEnv = "NODE_TEST_IS_COMMAND"

func TestMain(m *testing.M) {
	if os.Getenv(commandEnv) == "" {
		os.Exit(m.Run())
	}
	node.RunIfEtcd(os.Args)
	ctx, stop := signal.NotifyContext(context.Background(), syscall.SIGTERM)
	defer stop()
	root := &cobra.Command{Use: "metaetcd", SilenceUsage: true}
	root.AddCommand(certificates.Command(), node.Command(), serve.Command(), coordinator.Command())
	root.AddCommand(member.Command(reshard.AddCommand(), reshard.RemoveCommand(), reshard.UpdateCommand()))
	root.SetContext(ctx)
	if err := cli.Execute(root, os.Args[1:]); err != nil {
		os.Exit(1)
	}
}
