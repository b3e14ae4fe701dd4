package feed

import (
	"context"
	"fmt"
	"sync"
	"time"

	"go.uber.org/zap"
	"google.golang.org/grpc/codes"

	"github.com/metaetcd/metaetcd/internal/cluster/member"
	"github.com/metaetcd/metaetcd/internal/etcd/wire"
	"github.com/metaetcd/metaetcd/internal/syncutil"
)

// A member may answer every request, and still be of no use to this process: for example, if
// a proxy lets no watch through. So the feed periodically checks that each member could be
// read at a recent revision, whatever may prevent it. If a check fails, the feed asks the
// fencer to close that revision, as a read would. It repairs nothing else, and only reports
// the failure.

const (
	serviceInterval = 2 * time.Second
	// unservedChecks is how many checks in a row must fail before a member is reported. The checks
	// use the revision that the last successful check chose, so a member is reported less than 30 s
	// after that check.
	unservedChecks = 12
)

// memberService is the state of the checks of one member.
type memberService struct {
	mu       sync.Mutex
	rev      int64 // rev is the value of Current.Present at the last successful check.
	failures int   // failures counts the failed checks since the last successful check.
	// lastErr is the last error from opening, watching or fencing the member. A successful check
	// clears it.
	lastErr error
}

// noteError keeps an error that may explain why a member is not served, and returns it.
func (f *Feed) noteError(m *member.Member, err error) error {
	if err != nil {
		s := &f.service[m.Index]
		s.mu.Lock()
		defer s.mu.Unlock()
		s.lastErr = err
	}
	return err
}

// checkService checks all members until ctx ends.
func (f *Feed) checkService(ctx context.Context) {
	for syncutil.Pause(ctx, serviceInterval) == nil {
		for _, m := range f.cfg.Members {
			f.checkMember(m)
		}
	}
}

func (f *Feed) checkMember(m *member.Member) {
	s := &f.service[m.Index]
	s.mu.Lock()
	defer s.mu.Unlock()
	reason := f.unservedReason(m, s.rev)
	if reason == "" {
		if s.failures >= unservedChecks {
			f.cfg.Logger.Info("this process serves a member again", zap.String("member", m.Name))
		}
		s.rev = f.cfg.Feeds.Present()
		s.failures = 0
		s.lastErr = nil
		return
	}
	// Ask the fencer to close the revision. It may have left the revision open because no read has
	// asked for it.
	f.Fencer.Await(f.cfg.Clock.Epoch(), s.rev, []int{m.Index})
	s.failures++
	if s.failures == unservedChecks {
		f.cfg.Logger.Warn("this process cannot serve a member",
			zap.String("member", m.Name), zap.String("reason", reason), zap.Error(s.lastErr))
	}
}

// unservedReason returns why the member cannot be read at rev, or "" if it can. It ignores the keys
// that transactions have locked.
func (f *Feed) unservedReason(m *member.Member, rev int64) string {
	// The cases follow the steps by which a member joins the feed, so the result names the first
	// step that is missing.
	switch {
	case f.Log.Position(m.Index).Rev == 0:
		return "its records and leases have not been read"
	case !m.Up():
		return "its watch stream is down"
	case !f.opened[m.Index].Load():
		return "its history has not shown the outcome of this process's writes"
	case f.Log.Began(m.Index) == 0:
		return "its fence has not been raised to the coordinator's revision"
	case f.Log.MissingOn(m.Index) <= rev:
		return fmt.Sprintf("revision %d cannot be closed there", rev)
	}
	return ""
}

// Unserved returns an error that names the member, if at least unservedChecks checks of the
// member in a row have failed and it still cannot be served.
func (f *Feed) Unserved(m *member.Member) error {
	s := &f.service[m.Index]
	s.mu.Lock()
	defer s.mu.Unlock()
	reason := f.unservedReason(m, s.rev)
	if s.failures < unservedChecks || reason == "" {
		return nil
	}
	if s.lastErr != nil {
		// Do not wrap lastErr: a caller that ignores NOSPACE must not ignore this error.
		reason += fmt.Sprintf(" (last error: %v)", s.lastErr)
	}
	err := fmt.Errorf("this process cannot serve it: %s", reason)
	return wire.WithMember(m.Name, wire.FinalError{Err: err, Code: codes.Unavailable})
}
