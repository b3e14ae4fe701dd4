package auth_test

import (
	"context"
	"fmt"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"go.etcd.io/etcd/api/v3/authpb"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/metaetcd/metaetcd/internal/testutil/tier"
)

var errDenied = rpctypes.ErrGRPCPermissionDenied

// afterReview waits until the background has checked the leases that were used.
func afterReview() { time.Sleep(3 * time.Second) }

// grantMany grants the leases 1 to n, each with a key of ann's.
func (p *process) grantMany(ctx context.Context, n int64) (ids []int64) {
	for id := int64(1); id <= n; id++ {
		p.grant(ctx, id, fmt.Sprint("/ann/many/", id))
		ids = append(ids, id)
	}
	return ids
}

func TestHoldersWaitForNoMember(t *testing.T) {
	tier.Set(t, tier.CI)
	for name, c := range map[string]struct {
		begin    func(*cluster)
		stranger codes.Code // for a lease whose only key is on that member
	}{
		"slow":   {func(c *cluster) { c.setDelay(600 * time.Millisecond) }, codes.PermissionDenied},
		"paused": {func(c *cluster) { c.setDelay(paused) }, codes.Unavailable},
		"down":   {func(c *cluster) { c.SetDown(true) }, codes.Unavailable},
	} {
		t.Run(name, func(t *testing.T) {
			onSite(t, func(t *testing.T, s *site) {
				granting, other := s.start(), s.start()
				root, ann, bob := granting.protect()
				inbox := &pb.AuthRoleRevokePermissionRequest{
					Role: "ann", Key: []byte("/inbox/"), RangeEnd: []byte("/inbox0"),
				}
				require.NoError(t, errOf(granting.RoleRevokePermission(root, inbox)), "a list needs read permission")
				near, far := other.keyOn(s.near, "/ann/n"), other.keyOn(s.far, "/ann/f")
				bobs := other.keyOn(s.near, "/bob/")
				const onNear, onFar, empty = -1, -2, -3
				ids := append(granting.grantMany(ann, 70), onNear, onFar, empty)
				granting.grant(ann, onNear, near)
				granting.grant(ann, onFar, far)
				granting.grant(ann, empty)

				c.begin(s.far)
				lister := s.start()
				require.Less(t, takes(t, func() error { return lister.list(ann) }), 400*time.Millisecond)
				for _, p := range []*process{granting, other, s.start()} {
					for range 3 {
						for _, request := range []func() error{
							func() error { return p.renew(ann, ids...) },
							func() error { return p.attach(ann, onNear, near) },
							func() error { return p.call(ann, &pb.LeaseTimeToLiveRequest{ID: onFar}, nil) },
							func() error { return p.list(ann) },
						} {
							require.Less(t, takes(t, request), 400*time.Millisecond)
						}
						afterReview()
					}
					for id, want := range map[int64]codes.Code{onNear: codes.PermissionDenied, onFar: c.stranger} {
						require.Equal(t, want, status.Code(p.renew(bob, id)))
						require.Equal(t, want, status.Code(p.attach(bob, id, bobs)))
						require.Equal(t, want, status.Code(p.revoke(bob, id)))
					}
					require.ErrorIs(t, p.list(bob), errDenied)
				}
			})
		})
	}
}

// Such leases were granted by root, by an earlier release, or in an imported etcd.
func TestLeasesOfOthersAreCheckedTogetherAndThenHeld(t *testing.T) {
	onSite(t, func(t *testing.T, s *site) {
		p := s.start()
		root, ann, _ := p.protect()
		ids := p.grantMany(root, 300)
		s.far.setDelay(600 * time.Millisecond)
		before := s.far.requests.Load()
		require.Less(t, takes(t, func() error { return p.list(ann) }), 2*time.Second)
		require.Less(t, takes(t, func() error { return p.renew(ann, ids...) }), 2*time.Second)
		require.Less(t, s.far.requests.Load()-before, int64(len(ids)/4))
		afterReview()
		s.far.setDelay(0)

		const unchecked = -1
		p.grant(root, unchecked)
		s.coordinator.Wipe()
		require.NoError(t, p.attach(root, 0, "/key")) // it rebuilds the clock
		require.NoError(t, p.renew(ann, ids...))
		afterReview()

		s.far.SetDown(true)
		restarted := s.start()
		require.NoError(t, restarted.list(root))
		passed, err := restarted.renewed(ann, append(ids, unchecked)...)
		require.NoError(t, err)
		require.ElementsMatch(t, ids, passed)
	})
}

func TestHoldersAreRefusedWhenTheyLoseTheirRight(t *testing.T) {
	onSite(t, func(t *testing.T, s *site) {
		a, b := s.start(), s.start()
		root, ann, _ := a.protect()
		a.grant(ann, 1, "/ann/1")
		require.NoError(t, b.renew(ann, 1))

		require.NoError(t, a.attach(root, 1, "/bob/1"))
		require.ErrorIs(t, a.renew(ann, 1), errDenied)
		require.ErrorIs(t, a.list(ann), errDenied)
		require.ErrorIs(t, b.revoke(ann, 1), errDenied)
		afterReview()
		for _, p := range []*process{b, s.start()} {
			require.ErrorIs(t, p.renew(ann, 1), errDenied)
			require.ErrorIs(t, p.attach(ann, 1, "/ann/2"), errDenied)
		}
		require.NoError(t, a.attach(root, 0, "/bob/1"))
		require.NoError(t, b.renew(ann, 1))

		// A change that takes nothing from her ends no lease, even if a member then fails.
		a.grant(ann, 2, a.keyOn(s.near, "/ann/n"))
		a.grant(ann, 3, a.keyOn(s.far, "/ann/f"))
		require.NoError(t, errOf(a.RoleAdd(root, &pb.AuthRoleAddRequest{Name: "new"})))
		s.far.setDelay(paused)
		require.Less(t, takes(t, func() error { return b.renew(ann, 2, 3) }), time.Second)
		s.far.setDelay(0)
		time.Sleep(time.Minute)

		require.NoError(t, errOf(a.UserRevokeRole(root, &pb.AuthUserRevokeRoleRequest{Name: "ann", Role: "ann"})))
		for _, p := range []*process{a, b, s.start()} {
			require.ErrorIs(t, p.renew(ann, 2), errDenied)
			require.ErrorIs(t, p.renew(ann, 3), errDenied)
		}
	})
}

func TestStrangersGainNothingFromEarlierUse(t *testing.T) {
	onSite(t, func(t *testing.T, s *site) {
		a, b := s.start(), s.start()
		_, ann, bob := a.protect()
		a.grant(ann, 1)
		require.NoError(t, b.renew(bob, 1), "anyone may renew a lease without keys")
		b.grant(bob, 2, "/bob/1")
		afterReview()
		require.NoError(t, b.revoke(bob, 2))
		require.NoError(t, b.renew(bob, 2), "the handler reports that it has ended")

		require.NoError(t, a.attach(ann, 1, "/ann/1"))
		a.grant(ann, 2, "/ann/2")
		time.Sleep(time.Millisecond) // for b's streams
		require.ErrorIs(t, b.renew(bob, 1), errDenied)
		require.ErrorIs(t, b.renew(bob, 2), errDenied)
	})
}

func TestCheckFindsEveryForeignKey(t *testing.T) {
	onSite(t, func(t *testing.T, s *site) {
		p := s.start()
		root, ann, _ := p.protect()
		single := &authpb.Permission{PermType: authpb.Permission_READWRITE, Key: []byte("/single")}
		permit := &pb.AuthRoleGrantPermissionRequest{Name: "ann", Perm: single}
		require.NoError(t, errOf(p.RoleGrantPermission(root, permit)))
		p.grant(root, 1, "/single")
		for i := range 60 { // more than a first page on each member
			require.NoError(t, p.attach(root, 1, fmt.Sprint("/ann/", i)))
		}
		for _, foreign := range []string{"/ann", "/ann0", "/single\x00", "\xff"} {
			require.NoError(t, p.attach(root, 1, foreign))
			require.ErrorIs(t, p.revoke(ann, 1), errDenied, foreign)
			require.ErrorIs(t, p.list(ann), errDenied, foreign)
			require.NoError(t, errOf(p.meta.Delete(t.Context(), foreign, clientv3.WithRange(foreign+"\x00\x00"))))
			require.NoError(t, p.list(ann), foreign)
		}
		require.NoError(t, p.revoke(ann, 1))

		p.grant(ann, 2, "/inbox/1")
		require.ErrorIs(t, p.list(ann), errDenied, "she may write that key, but not read it")

		// A cross-member transaction is acknowledged before it has written everywhere.
		keys := []string{p.keyOn(s.near, "/bob/n"), p.keyOn(s.far, "/bob/f")}
		s.near.setDelay(20 * time.Millisecond)
		s.far.setDelay(20 * time.Millisecond)
		for i, key := range keys {
			id := int64(3 + i)
			p.grant(root, id)
			attach := clientv3.OpPut(key, "", clientv3.WithLease(clientv3.LeaseID(id)))
			txn := p.meta.Txn(t.Context()).Then(attach, clientv3.OpPut(keys[1-i], ""))
			s.writeDelay(time.Second)
			require.NoError(t, errOf(txn.Commit()))
			require.ErrorIs(t, p.revoke(ann, id), errDenied)
			s.writeDelay(0)
		}
	})
}

func TestOldJWTRenewsNoLease(t *testing.T) {
	flag := jwtFlag(t)
	onSite(t, func(t *testing.T, s *site) {
		p := s.start(flag)
		root, old, _ := p.protect()
		p.grant(old, 1, "/ann/1")
		require.NoError(t, errOf(p.RoleAdd(root, &pb.AuthRoleAddRequest{Name: "new"})))
		require.NoError(t, p.renew(p.login("ann"), 1))
		require.ErrorIs(t, p.renew(old, 1), rpctypes.ErrGRPCAuthOldRevision)
	})
}
