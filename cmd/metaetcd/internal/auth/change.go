package auth

import (
	"context"
	"errors"
	"path"
	"time"

	"go.uber.org/zap"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/metaetcd/metaetcd/internal/authstore"
)

const (
	// changeTimeout limits a change, which needs all members.
	changeTimeout = 15 * time.Second
	// conflictDelay is the wait after another server's change came first.
	conflictDelay = 10 * time.Millisecond
)

// change applies edit to a copy of the newest state and stores the result. It
// returns once no server uses an older state. edit may be called repeatedly.
// The fields describe the change in the log.
func (s *Service) change(ctx context.Context, edit func(draft *view) error, fields ...zap.Field) error {
	by, err := s.store(ctx, edit)
	if err == nil {
		method, _ := grpc.Method(ctx)
		s.cfg.Logger.Info("changed the users and roles",
			append(fields, zap.String("method", path.Base(method)), zap.String("by", by))...)
	}
	// An error waits too: "user not found" acknowledges an earlier deletion.
	if err := wait(ctx, acknowledgeDelay); err != nil {
		return grpcError(err)
	}
	return grpcError(err)
}

// store returns the name of the user who made the change, if there is one.
func (s *Service) store(ctx context.Context, edit func(*view) error) (by string, err error) {
	if err := s.changing.Acquire(ctx, 1); err != nil {
		return "", err
	}
	defer s.changing.Release(1)
	ctx, cancel := context.WithTimeout(ctx, changeTimeout)
	defer cancel()
	if err := s.cfg.Storage.Settle(ctx); err != nil {
		return "", storageError(err)
	}
	for {
		old, err := s.views.load(ctx)
		if err != nil {
			return "", storageError(err)
		}
		// The interceptor may have checked the caller against an older state.
		c, err := s.identify(ctx, old)
		if c != nil {
			by, err = c.info.Username, old.IsAdminPermitted(c.info)
		}
		if err != nil {
			return "", err
		}
		if stored, err := s.swap(ctx, old, edit); stored || err != nil {
			return by, err
		}
		if err := wait(ctx, conflictDelay); err != nil {
			return "", storageError(err)
		}
	}
}

// swap stores a successor of old, even if edit changes nothing, to prove that
// old is still current.
func (s *Service) swap(ctx context.Context, old *view, edit func(*view) error) (stored bool, err error) {
	draft, err := newView(old.generation, old.encoded, s.tokens.provider)
	if err != nil {
		return false, err
	}
	if err := edit(draft); err != nil {
		return false, err
	}
	encoded, err := draft.data.state().Encode()
	if err != nil {
		return false, err
	}
	if draft.data.enabled && !old.data.enabled {
		if err := s.cfg.Storage.LeaveFirstVersion(ctx); err != nil {
			return false, storageError(err)
		}
	}
	if stored, err = s.cfg.Storage.Swap(ctx, old.generation, encoded); err != nil {
		return false, storageError(err)
	}
	return stored, nil
}

// storageError keeps the gRPC code of err, if it has one.
func storageError(err error) error {
	code := status.Code(err)
	switch {
	case errors.Is(err, authstore.ErrTooLarge):
		code = codes.InvalidArgument
	case code == codes.Unknown:
		code = codes.Unavailable
	}
	return status.Errorf(code, "metaetcd: change the users and roles: %v", err)
}

func wait(ctx context.Context, d time.Duration) error {
	select {
	case <-time.After(d):
		return nil
	case <-ctx.Done():
		return ctx.Err()
	}
}
