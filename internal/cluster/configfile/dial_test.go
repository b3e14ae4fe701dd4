package configfile_test

import (
	"encoding/binary"
	"io"
	"net"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/metaetcd/metaetcd/internal/cluster/configfile"
)

func TestAClientAnnouncesLargeWindows(t *testing.T) {
	listener, err := new(net.ListenConfig).Listen(t.Context(), "tcp", "127.0.0.1:0")
	require.NoError(t, err)
	defer func() { _ = listener.Close() }()
	client, err := configfile.Dialer{}.Dial(t.Context(), configfile.Cluster{Endpoints: []string{"http://" + listener.Addr().String()}})
	require.NoError(t, err)
	defer client.Close()
	client.ActiveConnection().Connect()
	conn, err := listener.Accept()
	require.NoError(t, err)
	defer func() { _ = conn.Close() }()
	require.NoError(t, conn.SetDeadline(time.Now().Add(time.Minute)))

	read := func(n int) []byte {
		b := make([]byte, n)
		_, err := io.ReadFull(conn, b)
		require.NoError(t, err)
		return b
	}
	// HTTP/2 begins with a preface of 24 bytes. A frame's header has 9, with its length first.
	read(24)
	nextFrame := func() []byte { return read(int(binary.BigEndian.Uint32(read(9)) >> 8)) }
	require.Contains(t, string(nextFrame()), "\x00\x04\x01\x00\x00\x00", "SETTINGS_INITIAL_WINDOW_SIZE is 16 MiB")
	require.EqualValues(t, 16<<20-65535, binary.BigEndian.Uint32(nextFrame()), "the connection's WINDOW_UPDATE")
}
