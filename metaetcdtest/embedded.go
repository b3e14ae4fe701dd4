package metaetcdtest

import (
	"os"

	"go.uber.org/zap"
	"go.uber.org/zap/zapcore"

	"go.etcd.io/etcd/server/v3/embed"
	"go.etcd.io/etcd/server/v3/storage/wal"
)

// smallWALSegment replaces etcd's 64 MB. A server preallocates two segments.
const smallWALSegment = 4 << 20

// The size applies to the user's own etcds too, so the user must ask for it.
// Running servers read it without a lock, so it cannot be set later.
func init() {
	if os.Getenv("METAETCDTEST_SMALL_WAL") != "" {
		wal.SegmentSizeBytes = smallWALSegment
	}
}

// printingFatalErrors returns a logger that writes to lg, and also prints why a
// server panics or exits. lg may drop that, or buffer it until the test ends.
func printingFatalErrors(lg *zap.Logger, server string) *zap.Logger {
	encoder := zapcore.NewConsoleEncoder(zap.NewDevelopmentEncoderConfig())
	encoder.AddString("etcd", server)
	stderr := zapcore.NewCore(encoder, os.Stderr, zap.PanicLevel)
	return lg.WithOptions(zap.WrapCore(func(core zapcore.Core) zapcore.Core { return zapcore.NewTee(stderr, core) }))
}

// instance is a running etcd server.
type instance interface {
	addrs() (client, peer string)
	ready() <-chan struct{} // closed when it is ready
	ended() <-chan error    // receives the cause of an unexpected exit
	leads() bool
	stop() // waits for it to exit
	halt() // like stop, but skips leadership transfer, which takes seconds without peers
}

// embedded is a server in this process.
type embedded struct{ etcd *embed.Etcd }

func startEmbedded(cfg *embed.Config) (instance, error) {
	etcd, err := embed.StartEtcd(cfg)
	if err != nil {
		return nil, err
	}
	return embedded{etcd}, nil
}

func (e embedded) addrs() (client, peer string) {
	return e.etcd.Clients[0].Addr().String(), e.etcd.Peers[0].Addr().String()
}

func (e embedded) ready() <-chan struct{} { return e.etcd.Server.ReadyNotify() }
func (e embedded) ended() <-chan error    { return e.etcd.Err() }
func (e embedded) leads() bool            { return e.etcd.Server.Leader() == e.etcd.Server.MemberID() }

// stop does not wait for a server that never became ready.
func (e embedded) stop() {
	select {
	case <-e.etcd.Server.ReadyNotify():
	default:
		e.etcd.Server.Stop()
	}
	e.etcd.Close()
}

func (e embedded) halt() {
	e.etcd.Server.HardStop()
	e.etcd.Close()
}
