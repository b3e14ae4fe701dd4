package placement

import (
	"context"
	"fmt"
	"io"
	"strconv"

	"go.etcd.io/etcd/api/v3/mvccpb"
	"go.uber.org/zap"

	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/cli"
	"github.com/metaetcd/metaetcd/internal/etcd/wire"
	"github.com/metaetcd/metaetcd/internal/keyspace"
)

// Plain is the output of `metaetcd placement --from`.
type Plain struct {
	Size
	Rate
	Prefixes []Prefix `json:"prefixes"` // the largest and the busiest, by size
	Window
}

// runPlain shows the prefixes of a plain etcd.
func (c *command) runPlain(ctx context.Context, out, side io.Writer) error {
	if err := c.source.Check(); err != nil {
		return err
	}
	if c.source.File() != "" {
		return cli.Usagef("--from: want the URLs of a running etcd")
	}
	client, _, err := c.source.Dial(ctx, c.flags.Timeout(), zap.NewNop())
	if err != nil {
		return err
	}
	defer func() { _ = client.Close() }()

	from := etcd{kv: wire.KV(client), watcher: client, timeout: c.flags.Timeout()}
	prefixes := ranking{separator: keyspace.DefaultSeparator, depth: c.depth, top: c.top}
	p := Plain{Window: Window{c.watch.Seconds()}}
	var writes int64
	if c.watch > 0 {
		fmt.Fprintf(side, "counting writes for %s\n", c.watch)
		err := from.eachWrite(ctx, c.watch, func(kv *mvccpb.KeyValue) {
			writes++
			prefixes.addWrite(kv.Key)
		})
		if err != nil {
			return fmt.Errorf("--from: %w", err)
		}
	}
	progress := cli.NewProgress(side, "keys read", 0)
	err = eachKey(ctx, from.kv, from.timeout, func(kv *mvccpb.KeyValue) {
		size := Size{Keys: 1, Bytes: int64(len(kv.Key) + len(kv.Value))}
		p.add(size)
		prefixes.add(kv.Key, size)
		progress.Add(1)
	})
	progress.Done()
	if err != nil {
		return fmt.Errorf("--from: %w", err)
	}
	p.Rate, p.Prefixes = p.rate(writes), prefixes.result(p.Window)
	return c.output.Print(out, p, p.table())
}

func (p Plain) table() cli.Table {
	t := cli.Table{Header: p.header("PREFIX", "KEYS", "BYTES")}
	for _, prefix := range p.Prefixes {
		row := append([]string{strconv.Quote(string(prefix.Prefix))}, prefix.cells()...)
		t.Rows = append(t.Rows, p.row(row, prefix.Rate))
	}
	t.Rows = append(t.Rows, p.row(append([]string{"all keys"}, p.cells()...), p.Rate))
	return t
}
