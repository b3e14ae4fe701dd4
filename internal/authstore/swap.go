package authstore

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/metaetcd/metaetcd/internal/cluster/member"
	"github.com/metaetcd/metaetcd/internal/cluster/request"
	"github.com/metaetcd/metaetcd/internal/format"
	"github.com/metaetcd/metaetcd/internal/syncutil"
)

// MaxBytes is the size of the largest value.
const MaxBytes = format.MaxAuthBytes

// ErrTooLarge reports a value above MaxBytes.
var ErrTooLarge = errors.New("metaetcd: the users and roles are too large")

// ErrUnknownOutcome means that the response to a change was lost, and that later
// changes have replaced the generation that would show whether it was applied.
var ErrUnknownOutcome = errors.New("metaetcd: the change of the users and roles may or may not have been applied")

// CheckSize returns ErrTooLarge if a value cannot be stored.
func CheckSize(value []byte) error {
	if len(value) > MaxBytes {
		return fmt.Errorf("%w: they take %d bytes, and the limit is %d", ErrTooLarge, len(value), MaxBytes)
	}
	return nil
}

// Swap stores value as generation old+1 if old is the current one, and returns
// true once every member has it. Otherwise it returns false once every member has
// the current one.
//
// Swap needs all members, and waits for them until ctx ends. It changes nothing
// unless each has just accepted a request of that size. After an error the change
// may still have committed; the process then completes it in the background.
func (s *Store) Swap(ctx context.Context, old int64, value []byte) (ok bool, err error) {
	if err := CheckSize(value); err != nil {
		return false, err
	}
	c := &change{Auth: format.Auth{AuthVersion: format.AuthVersion{Generation: old + 1, Nonce: rand.Text()}, State: value}}
	if err := s.run(ctx, c.attempt); err != nil {
		if c.committed || c.inDoubt {
			// If this fails too, the next change completes it.
			s.cfg.Stopper.Spawn(func() { _ = s.Settle(s.cfg.Stopper.Context()) }) //nolint:contextcheck // it outlives the call
		}
		return false, err
	}
	return c.committed, nil
}

// Settle completes a change that was interrupted: it returns once every member has
// a state at least as new as any that a Load has returned. Call it before telling
// a user that a change is not needed. It waits for all members until ctx ends.
func (s *Store) Settle(ctx context.Context) error {
	return s.run(ctx, func(ctx context.Context, v View) error {
		_, err := v.settle(ctx)
		return err
	})
}

// change is one call of Swap.
type change struct {
	format.Auth
	inDoubt   bool // a request that would commit it has got no response
	committed bool
}

// attempt commits the change unless its outcome is decided, and then spreads it.
// It may be repeated after any error, with any later view.
func (c *change) attempt(ctx context.Context, v View) error {
	for {
		newest, err := v.settle(ctx)
		switch old := c.Generation - 1; {
		case err != nil:
			return err
		case c.committed || newest == c.AuthVersion:
			c.committed = true
			return nil
		case newest.Generation > c.Generation && c.inDoubt:
			return ErrUnknownOutcome
		case newest.Generation > old:
			return nil
		case newest.Generation < old:
			return fmt.Errorf("metaetcd: the members have generation %d of the users and roles, not %d: they have lost data", newest.Generation, old)
		}
		if err := v.probe(ctx, c.Auth); err != nil {
			return err
		}
		// The home member has the old generation or a later one, so raising it is
		// a compare-and-swap.
		responses, err := v.txn(ctx, v.Home, request.RaiseAuth(c.Auth))
		if err != nil {
			c.inDoubt = c.inDoubt || !errors.Is(err, member.ErrFrozen)
			return err
		}
		c.committed = !responses[0].GetResponseTxn().GetSucceeded()
	}
}

// settle gives all members the newest state that any has, and returns its version.
func (v View) settle(ctx context.Context) (format.AuthVersion, error) {
	has := make([]format.Auth, len(v.Members))
	err := syncutil.FanOut(ctx, len(has), func(ctx context.Context, i int) (err error) {
		has[i], err = v.read(ctx, i, false)
		return err
	})
	if err != nil {
		return format.AuthVersion{}, err
	}
	source, equal := v.Home, true
	for i := range has {
		equal = equal && has[i].Generation == has[source].Generation
		if has[i].Generation > has[source].Generation {
			source = i
		}
	}
	if equal {
		return has[source].AuthVersion, nil
	}
	newest, err := v.read(ctx, source, true)
	if err != nil {
		return format.AuthVersion{}, err
	}
	return newest.AuthVersion, syncutil.FanOutAll(len(has), func(i int) (err error) {
		if has[i].Generation < newest.Generation {
			_, err = v.txn(ctx, i, request.RaiseAuth(newest))
		}
		return err
	})
}

// probe fails if a member would reject a state, for example for its size. Such a
// state could be committed but never acknowledged. probe changes nothing.
func (v View) probe(ctx context.Context, a format.Auth) error {
	never := request.ModIs([]byte(format.KeyAuth), 1) // etcd modifies no key at revision 1
	return syncutil.FanOut(ctx, len(v.Members), func(ctx context.Context, i int) error {
		_, err := v.txn(ctx, i, request.Txn(&pb.TxnRequest{Compare: []*pb.Compare{never}, Success: []*pb.RequestOp{request.RaiseAuth(a)}}))
		return err
	})
}
