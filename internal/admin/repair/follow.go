package repair

import (
	"cmp"
	"context"
	"fmt"

	"go.etcd.io/etcd/api/v3/mvccpb"

	"github.com/metaetcd/metaetcd/internal/cluster/damage"
	"github.com/metaetcd/metaetcd/internal/etcd/request"
	"github.com/metaetcd/metaetcd/internal/etcd/wire"
	"github.com/metaetcd/metaetcd/internal/format"
	"github.com/metaetcd/metaetcd/internal/log/mergedlog"
)

// phase marks the move record that a repair puts with each of its writes.
const phase = "repairing"

// follow reads the member's log up to its current revision.
func (s *site) follow(ctx context.Context) error {
	resp, err := s.Txn(ctx, request.Only(request.Get(format.KeyMove)))
	if err != nil {
		return err
	}
	now := resp.Header.GetRevision()
	s.Adopt(request.Found(resp.Responses[0]).GetModRevision()) // Repairs share the record, and learn of each other from the log.
	compacted, err := damage.Revisions(ctx, s.log, s.followed, now, s.apply)
	if err != nil {
		return wire.WithMember(s.Name, err)
	}
	if s.followed, s.guarded = now, now; compacted == 0 {
		return nil
	}
	// Other repairs and moves may have written in the part that was skipped.
	s.compacted, s.readable = compacted, max(s.readable, compacted)
	for key := range s.touched {
		s.dirty[key] = struct{}{}
	}
	_, err = s.readTopology(ctx)
	return err
}

// apply takes note of one revision of the log.
func (s *site) apply(r mergedlog.MemberRevision, foreign bool) error {
	byRepair := false
	for _, ev := range r.Events {
		if ev.Type == mvccpb.Event_PUT && string(ev.Kv.Key) == format.KeyMove {
			s.record, _ = format.ParseMove(ev.Kv.Value) // A repair replaces a malformed record.
			byRepair = s.record.Phase == phase
		}
	}
	// A repair deletes records that should not exist, which alone makes it look foreign.
	if foreign = foreign && !byRepair; foreign {
		s.foreign++
		if s.first == 0 || r.Rev < s.first {
			s.first = r.Rev
		}
	}
	for _, ev := range r.Events {
		key, kind := ev.Kv.Key, format.KindOf(ev.Kv.Key)
		_, touched := s.touched[string(key)]
		if kind == format.KindTopology {
			if err := s.checkVersion(ev.Kv.Value); err != nil {
				return err
			}
		}
		switch {
		case kind == format.KindMove:
		case kind == format.KindImport && ev.Type == mvccpb.Event_PUT && !byRepair:
			// What follows is no foreign write, though it looks like one.
			return fmt.Errorf("its replacement has begun: run `metaetcd member replace %s` again", s.Name)
		case foreign:
			s.touch(key, r.Rev)
			s.note(key, r.Rev, ev.Type == mvccpb.Event_DELETE)
		case byRepair:
			// A repair that was interrupted, or that raced with a write, may have left
			// the key in a wrong state.
			if touched || kind == format.KindUser {
				s.touch(key, r.Rev)
			}
		default:
			s.wasWritten(string(key), kind == format.KindUser && ev.Type == mvccpb.Event_PUT)
			if isManifest(key) {
				s.readManifest(ev.Kv.Value)
			}
		}
	}
	return nil
}

// touch records that a key is to get its state from before a revision, unless it is
// to get an earlier one.
func (s *site) touch(key []byte, rev int64) {
	if earlier, ok := s.touched[string(key)]; !ok || rev < earlier {
		s.touched[string(key)] = rev
	}
	s.dirty[string(key)] = struct{}{}
}

// note adds a foreign write to the changes, unless the key has an earlier one.
func (s *site) note(key []byte, rev int64, deleted bool) {
	if earlier, ok := s.changes[string(key)]; !ok || rev < earlier.Revision {
		s.changes[string(key)] = Change{Member: s.Name, Key: format.QuotedKey(key), Revision: rev, Deleted: deleted}
	}
}

func (s *site) setOutcome(key string, outcome Outcome) {
	if change, ok := s.changes[key]; ok {
		change.Outcome = outcome
		s.changes[key] = change
	}
}

// overwrites are metaetcd's puts of a key since another client has touched it.
type overwrites struct {
	touched int64 // as in site.touched
	puts    int64
}

// wasWritten leaves a key as metaetcd itself has written it. After a put of a user
// key, its version must still be checked; see recount.
func (s *site) wasWritten(key string, put bool) {
	if _, dirty := s.dirty[key]; dirty && s.touched[key] > 0 {
		s.setOutcome(key, Overwritten)
	}
	o := s.overwritten[key]
	o.touched, o.puts = cmp.Or(o.touched, s.touched[key]), o.puts+1
	delete(s.touched, key)
	delete(s.dirty, key)
	delete(s.overwritten, key)
	if put && o.touched > 0 {
		s.overwritten[key], s.dirty[key] = o, struct{}{}
	}
}

// readManifest takes note of a manifest's stamps, and of its deletes. Those have no
// event for a key that another client had deleted already.
func (s *site) readManifest(manifest []byte) {
	marks, _ := format.DecodeManifest(manifest) // or the revision would be foreign
	s.highest = max(s.highest, format.HighestStamp(marks))
	if _, ok := s.touched[format.KeyClock]; ok {
		s.dirty[format.KeyClock] = struct{}{}
	}
	for _, mark := range marks {
		for _, name := range mark.Names {
			switch {
			case name.Touch != format.TouchDelete:
			case name.Keys().Single():
				s.wasWritten(string(name.Key), false)
			default:
				for key := range s.touched {
					if !isRecord(key) && name.Matches([]byte(key)) {
						s.wasWritten(key, false)
					}
				}
			}
		}
	}
}

func isManifest(key []byte) bool {
	kind := format.KindOf(key)
	return kind == format.KindManifest || kind == format.KindNested
}
