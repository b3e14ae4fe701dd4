package topology

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/metaetcd/metaetcd/internal/clock"
	"github.com/metaetcd/metaetcd/internal/etcd/wire"
	"github.com/metaetcd/metaetcd/internal/format"
	"github.com/metaetcd/metaetcd/internal/syncutil"
)

// CoordinatorOf returns the identity of t's coordinator.
func CoordinatorOf(t format.TopologyRecord) clock.Identity {
	return clock.Identity{ClusterID: t.ClusterID, CoordinatorID: t.CoordinatorID}
}

// WrongCoordinator returns the error for an etcd that is not t's coordinator.
func WrongCoordinator(t format.TopologyRecord, got string) error {
	return &Error{Kind: ErrWrongCoordinator, Want: hex(t.CoordinatorID), Got: got}
}

// coordinatorWait is how long Open waits for the coordinator before it asks the
// members whether that has been replaced, and how long it waits for them.
const coordinatorWait = time.Second

// inspectCoordinator inspects the coordinator. If that fails or is late, and the
// members have a later version with another one, it returns a *LaterVersionError.
func (o *opener) inspectCoordinator(ctx context.Context) (found clock.Inspection, version string, err error) {
	known := format.TopologyRecord{ClusterID: o.serving}
	if o.record != nil {
		known = *o.record
	}
	replaced := func() error {
		if o.importing {
			return nil
		}
		return laterCoordinator(ctx, o.members, known)
	}
	inspecting, cancel := context.WithCancel(ctx)
	defer cancel()
	done := make(chan error, 1)
	go func() {
		var err error
		version, err = requireVersion(inspecting, "", o.version)
		if err == nil {
			found, err = clock.Inspect(inspecting, o.coordinator, 0)
		}
		if foreign, ok := errors.AsType[*clock.ForeignCoordinatorError](err); ok {
			err = &Error{Kind: errCoordinatorNotEmpty, Got: fmt.Sprintf("the key %q", foreign.Key)}
		}
		done <- err
	}()
	for {
		select {
		case err := <-done:
			if err != nil {
				err = cmp.Or(replaced(), err)
			}
			return found, version, err
		case <-time.After(coordinatorWait):
			if later := replaced(); later != nil {
				cancel()
				<-done //nolint:errcheck // it is the cancellation
				return found, version, later
			}
		}
	}
}

// laterCoordinator returns a *LaterVersionError if a member soon responds with a
// later version than known that has a replaced coordinator, and otherwise nil. If
// known has no ClusterID, any will do.
func laterCoordinator(ctx context.Context, members []Member, known format.TopologyRecord) error {
	ctx, cancel := context.WithTimeout(ctx, coordinatorWait)
	defer cancel()
	t, failures := syncutil.Quickest(ctx, len(members), func(
		ctx context.Context, i int,
	) (format.TopologyRecord, error) {
		t, err := Stored(ctx, members[i])
		if err == nil && (t.Version() <= known.Version() || t.CoordinatorEndpoints() == nil ||
			known.ClusterID != 0 && t.ClusterID != known.ClusterID) {
			err = errors.New("no later coordinator")
		}
		return t, err
	})
	if len(failures) == len(members) {
		return nil
	}
	return &LaterVersionError{t}
}

// Stored returns the topology record of an etcd, whichever meta cluster and name
// it has.
func Stored(ctx context.Context, m Member) (format.TopologyRecord, error) {
	resp, err := read(ctx, m.KV, &pb.RangeRequest{Key: []byte(format.KeyTopology)})
	if err != nil {
		return format.TopologyRecord{}, wire.WithMember(m.Name, err)
	}
	for _, kv := range resp.Responses[0].GetResponseRange().GetKvs() {
		t, err := format.ParseTopology(kv.Value)
		return t, wire.WithMember(m.Name, err)
	}
	return format.TopologyRecord{}, &Error{Kind: ErrLostMember, Member: m.Name}
}

// CheckSuccessor returns an *Error unless an etcd can become the coordinator of a
// meta cluster. It has no name. For suspended, see clock.CheckVacant.
func CheckSuccessor(ctx context.Context, etcd Member, cluster uint64, suspended bool) error {
	if _, err := requireSupported(ctx, etcd); err != nil {
		return err
	}
	err := clock.CheckVacant(ctx, etcd.KV, cluster, suspended)
	foreign, ok := errors.AsType[*clock.ForeignCoordinatorError](err)
	switch {
	case !ok:
		return err
	case foreign.Key == nil:
		return &Error{Kind: ErrForeignCoordinator, Got: hex(foreign.Cluster)}
	}
	if t, err := Stored(ctx, etcd); err == nil {
		return &Error{
			Kind: errSuccessorNotEmpty,
			Got:  fmt.Sprintf("the member %q of the meta cluster %x", t.Member, t.ClusterID),
		}
	}
	if seen, err := clock.Inspect(ctx, etcd.KV, cluster); err == nil && seen.Cluster == cluster {
		return &Error{Kind: errSuccessorNotEmpty, Got: "the records of an earlier coordinator: wipe it first"}
	}
	return &Error{Kind: errSuccessorNotEmpty, Got: fmt.Sprintf("the key %q", foreign.Key)}
}

// notEmptyError is ErrNotEmpty in other words.
type notEmptyError string

func (e notEmptyError) Error() string { return string(e) }

func (notEmptyError) Unwrap() error { return ErrNotEmpty }

const errSuccessorNotEmpty = notEmptyError("the new coordinator is not empty")
