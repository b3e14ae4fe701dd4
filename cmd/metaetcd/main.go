// Command metaetcd serves etcd's API for a meta cluster, and administers it.
//
//	metaetcd dev    # a local meta cluster at http://127.0.0.1:2379
//	metaetcd serve --coordinator … --member ash=… --member birch=…
//	metaetcd help
//
// The exit code is 1 after a failure, and 2 after a usage error.
package main

import (
	"context"
	"fmt"
	"io"
	"os"
	"os/signal"
	"strconv"
	"strings"
	"syscall"

	"github.com/spf13/cobra"

	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/buildinfo"
	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/cli"
	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/command/node"
	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/connect"
	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/space"
	"github.com/metaetcd/metaetcd/internal/cluster/registry"
)

func main() {
	node.RunIfEtcd(os.Args)
	registry.Program = programOf(os.Args[1:])
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	context.AfterFunc(ctx, stop) // a second signal ends the process at once
	os.Exit(run(ctx, os.Args[1:], os.Stdout, os.Stderr))
}

// programOf returns the name that `metaetcd status` shows for a command line, such as
// "metaetcd serve".
func programOf(args []string) string {
	cmd, _, _ := newRoot(func() {}).Find(args) // run reports an unknown command
	return cmd.CommandPath()
}

// run executes a command line and returns the exit code.
func run(ctx context.Context, args []string, stdout, stderr io.Writer) int {
	running := false
	root := newRoot(func() { running = true }) //nolint:contextcheck // cobra passes it to the commands
	root.SetContext(ctx)
	root.SetOut(stdout)
	root.SetErr(stderr)
	err := cli.Execute(root, args)
	if err == nil {
		return 0
	}
	if !running {
		err = connect.Redact(err, args)
	}
	fmt.Fprintln(stderr, "metaetcd: "+oneLine(space.Advise(err)))
	if !running || cli.IsUsage(err) {
		return 2
	}
	return 1
}

// oneLine formats err for printing. It joins the lines, removes the library's prefix, and
// escapes what could control a terminal, because errors repeat the text of other servers.
func oneLine(err error) string {
	text := strings.ReplaceAll(strings.TrimSpace(err.Error()), "\n", "; ")
	text = strings.ReplaceAll(text, "metaetcd: ", "")
	var line strings.Builder
	for _, r := range text {
		if strconv.IsGraphic(r) {
			line.WriteRune(r)
		} else {
			line.WriteString(strings.Trim(strconv.QuoteRune(r), "'"))
		}
	}
	return line.String()
}

// newRoot returns the root command. It invokes called once the command line is
// parsed and a subcommand is about to run.
func newRoot(called func()) *cobra.Command {
	root := &cobra.Command{
		Use:   "metaetcd",
		Short: "Several etcd clusters as one etcd, for etcdctl and every other client",
		Long: `metaetcd shards one keyspace across several etcd clusters ("members"). To try
it, run "metaetcd dev".

Every flag can be given as an environment variable too: --config is
METAETCD_CONFIG, and --dial-timeout is METAETCD_DIAL_TIMEOUT. Flags override the
environment, which overrides the --config file.`,
		Version:       buildinfo.Version(),
		SilenceUsage:  true,
		SilenceErrors: true,
		PersistentPreRunE: func(cmd *cobra.Command, _ []string) error {
			if err := cli.SetFromEnvironment(cmd.Flags()); err != nil {
				return err
			}
			if err := connect.Clean(cmd.Flags()); err != nil {
				return err
			}
			called()
			return nil
		},
	}
	addCommands(root)
	cli.WrapHelp(root)
	return root
}
