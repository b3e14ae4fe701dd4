package feed

import (
	"go.etcd.io/etcd/api/v3/mvccpb"

	"github.com/metaetcd/metaetcd/internal/format"
	"github.com/metaetcd/metaetcd/internal/keyspace"
)

// waits reports whether a range watcher still has to deliver events of r.
func (s *streamScope) waits(r *revision) bool {
	if len(s.writes.list)+len(s.deletes.list) == 0 {
		return false
	}
	for _, write := range s.names.of(r) {
		if !s.awaits(write, r.rev) {
			continue
		}
		if s.names.asked != r.rev && !s.names.puts {
			// Request a progress notification. A delete or a write of a range may match no keys, so
			// only a notification shows that all its events have arrived.
			s.names.asked = r.rev
			s.actions.RequestProgress = true
		}
		return true
	}
	return false
}

// awaits reports whether a range watcher may still deliver an event of a write.
func (s *streamScope) awaits(write namedWrite, rev int64) bool {
	watched := s.writes.overlap(write.keys) || (write.deletes && s.deletes.overlap(write.keys))
	if !watched || (write.keys.Single() && contains(s.rangeEvents[rev], write.keys.Key)) {
		return false
	}
	return s.writes.await(write.keys, rev) || (write.deletes && s.deletes.await(write.keys, rev))
}

func contains(evs []*mvccpb.Event, key []byte) bool {
	for _, ev := range evs {
		if string(ev.Kv.Key) == string(key) {
			return true
		}
	}
	return false
}

// namedWrite is a put or a delete that a manifest lists, with the keys that it may have changed.
type namedWrite struct {
	keys    keyspace.Range
	deletes bool
}

// names caches the writes that one revision's manifests name.
type names struct {
	rev     int64
	decoder format.ManifestDecoder
	writes  []namedWrite
	puts    bool  // puts is true if all the writes are puts of single keys.
	asked   int64 // asked is the last revision for which a progress notification was requested.
}

// of returns the writes that r's manifests list. The result is valid until the next call for
// another revision.
func (n *names) of(r *revision) []namedWrite {
	if n.rev == r.rev {
		return n.writes
	}
	n.rev = r.rev
	n.writes = n.writes[:0]
	n.puts = true
	n.decoder.Reset()
	for _, ev := range r.events {
		if kind := format.KindOf(ev.Kv.Key); kind == format.KindManifest || kind == format.KindNested {
			_ = n.decoder.Decode(ev.Kv.Value) // Ignore a malformed manifest here, because the log reports it.
		}
	}
	for i := range n.decoder.Entries {
		for j := range n.decoder.Entries[i].Names {
			if name := &n.decoder.Entries[i].Names[j]; name.Writes() {
				write := namedWrite{name.Keys(), name.Touch == format.TouchDelete}
				n.writes = append(n.writes, write)
				n.puts = n.puts && !write.deletes && write.keys.Single()
			}
		}
	}
	return n.writes
}
