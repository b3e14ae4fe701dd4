package feed

import (
	"testing"

	"github.com/stretchr/testify/require"
	"go.etcd.io/etcd/api/v3/mvccpb"

	"github.com/metaetcd/metaetcd/internal/format"
	"github.com/metaetcd/metaetcd/internal/log/mergedlog"
)

// A member's revisions are dense. If a watcher of all keys skips one, a new stream asks
// for it again, and the feed ends if that stream skips it too.
func TestAWatcherOfAllKeysSkipsARevision(t *testing.T) {
	s := newScope()
	deliver := func(after, rev int64) ([]mergedlog.MemberRevision, error) {
		leading := s.Begin(after, false).Open[0].ID
		s.Created(leading, after)
		return s.Events(leading, []*mvccpb.Event{{Kv: &mvccpb.KeyValue{Key: []byte(format.KeyManifest), ModRevision: rev}}})
	}
	_, err := deliver(7, 9)
	require.ErrorIs(t, err, errRevisionSkipped)
	revs, err := deliver(7, 8)
	require.NoError(t, err)
	require.Len(t, revs, 1)

	_, err = deliver(8, 10)
	require.ErrorIs(t, err, errRevisionSkipped)
	_, err = deliver(8, 10)
	require.ErrorIs(t, err, mergedlog.ErrOverrun)
}
