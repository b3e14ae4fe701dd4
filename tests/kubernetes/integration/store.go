package main

import (
	"context"
	"net"
	"path/filepath"

	"github.com/metaetcd/metaetcd/internal/testutil/port"
	"github.com/metaetcd/metaetcd/tests/internal/rig"
	"github.com/metaetcd/metaetcd/tests/kubernetes/controlplane"
)

// A store starts an empty server with its files in dir, and returns its host
// and port.
type store func(ctx context.Context, dir string) (address string, stop func(), err error)

func devServer(binary string) store {
	return func(ctx context.Context, dir string) (string, func(), error) {
		address, err := port.FreeAddress()
		if err != nil {
			return "", nil, err
		}
		p, err := controlplane.StartProcess(filepath.Join(dir, "metaetcd.log"), []string{
			binary, "dev", "--data-dir", filepath.Join(dir, "data"), "--listen-client-urls", "http://" + address,
		})
		if err != nil {
			return "", nil, err
		}
		err = p.Await(ctx, func(ctx context.Context) error {
			conn, err := new(net.Dialer).DialContext(ctx, "tcp", address)
			if err != nil {
				return err
			}
			return conn.Close()
		})
		if err != nil {
			p.Kill()
			return "", nil, err
		}
		return address, p.Kill, nil
	}
}

func plainServer(_ context.Context, dir string) (string, func(), error) {
	s, err := rig.Embed(rig.ServerConfig{Name: "plain", Dir: dir})
	if err != nil {
		return "", nil, err
	}
	return s.Endpoint, func() { _ = s.Stop() }, nil
}

// revision returns a server's current revision.
func revision(ctx context.Context, address string) (int64, error) {
	client, err := rig.Dial(ctx, address)
	if err != nil {
		return 0, err
	}
	defer func() { _ = client.Close() }()
	resp, err := client.Get(ctx, "/")
	if err != nil {
		return 0, err
	}
	return resp.Header.Revision, nil
}
