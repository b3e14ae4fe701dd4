package node

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"net/http"
	"os"
	"slices"
	"strings"

	"github.com/spf13/pflag"
	"go.uber.org/zap"

	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/command/node/child"
	"github.com/metaetcd/metaetcd/internal/cluster/configfile"
	"github.com/metaetcd/metaetcd/internal/syncutil"
)

// This file runs `metaetcd serve`, and asks it whether it is ready.

// serveURLs returns the URLs that serve will listen on. probesGiven reports that
// probes come from its command line, and not from the file.
func (n *node) serveURLs() (clients, probes []string, probesGiven bool) {
	if n.serve == nil {
		return nil, nil, false
	}
	fs := pflag.NewFlagSet("", pflag.ContinueOnError)
	fs.ParseErrorsAllowlist.UnknownFlags = true
	inFile := func(flag string) string { return strings.Join(n.file.ServeValues(flag), ",") }
	forClients := fs.String("listen-client-urls",
		cmp.Or(os.Getenv("METAETCD_LISTEN_CLIENT_URLS"), inFile("listen-client-urls"), "http://127.0.0.1:2379"), "")
	forProbes := fs.String("listen-metrics-urls", inFile("listen-metrics-urls"), "")
	fs.SetOutput(io.Discard)
	_ = fs.Parse(n.serve) // serve has checked them
	return configfile.SplitList(*forClients), configfile.SplitList(*forProbes), fs.Changed("listen-metrics-urls")
}

// placeServeSocket chooses a socket for serve's probes, because its other ports may need
// a user's certificate.
func (n *node) placeServeSocket() (cleanUp func(), err error) {
	n.serveSocket, cleanUp, err = n.placeSocket(".serve.sock") // no cluster's name begins with a dot
	return cleanUp, err
}

// serveCommand returns the command line of serve. Each use of the flag adds to the
// earlier ones, but hides the file's.
func (n *node) serveCommand() []string {
	urls := []string{socketURL("unix", n.serveSocket)}
	if _, probes, given := n.serveURLs(); !given {
		urls = append(probes, urls...)
	}
	return slices.Concat(n.serve, []string{"--listen-metrics-urls=" + strings.Join(urls, ",")})
}

// superviseServe keeps serve running until ctx ends.
func (n *node) superviseServe(ctx context.Context, lg *zap.Logger) {
	serve, argv := n.newChild("serve", lg), n.serveCommand()
	// serve exits while a new coordinator is not adopted yet, and must be back soon after.
	serve.LongestDelay = 2 * interval
	serve.Environment = child.Environment // it avoids the proxy by itself, except for its traces
	defer serve.Stop(child.StopTime)
	for serve.Start(argv); syncutil.Pause(ctx, quickInterval) == nil; {
		serve.Start(argv)
	}
}

// askServe returns nil if serve is ready.
func (n *node) askServe(ctx context.Context) error {
	client := &http.Client{Timeout: probeTimeout, Transport: socketTransport(n.serveSocket)}
	resp, err := get(ctx, client, "http://localhost/readyz")
	if err != nil {
		return errors.New("it does not answer; if that lasts, remove the cause that its lines in the log name")
	}
	defer func() { _ = resp.Body.Close() }()
	if resp.StatusCode != http.StatusOK {
		body, _ := io.ReadAll(io.LimitReader(resp.Body, 1<<10))
		return fmt.Errorf("it is not ready: %s", strings.Join(strings.Fields(string(body)), " "))
	}
	return nil
}
