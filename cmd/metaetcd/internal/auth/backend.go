package auth

import (
	"maps"
	"slices"

	"go.etcd.io/etcd/api/v3/authpb"
	etcdauth "go.etcd.io/etcd/server/v3/auth"

	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/auth/authstate"
)

// backend keeps a state in memory for etcd's auth store, and acts as its own
// transactions. It needs no locks: a change gets a backend of its own, and
// the shared ones are only read.
type backend struct {
	enabled          bool
	revision         uint64
	tokenKey         []byte
	minTokenRevision uint64
	users            map[string]*authpb.User
	roles            map[string]*authpb.Role
}

func newBackend(s *authstate.State) *backend {
	return &backend{
		enabled: s.Enabled, revision: s.Revision, tokenKey: s.TokenKey, minTokenRevision: s.MinTokenRevision,
		users: byName(s.Users), roles: byName(s.Roles),
	}
}

func (b *backend) state() *authstate.State {
	return &authstate.State{
		Enabled: b.enabled, Revision: b.revision, TokenKey: b.tokenKey, MinTokenRevision: b.minTokenRevision,
		Users: b.GetAllUsers(), Roles: b.GetAllRoles(),
	}
}

func byName[M interface{ GetName() []byte }](list []M) map[string]M {
	named := make(map[string]M, len(list))
	for _, m := range list {
		named[string(m.GetName())] = m
	}
	return named
}

func inOrder[M any](named map[string]M) []M {
	list := make([]M, 0, len(named))
	for _, name := range slices.Sorted(maps.Keys(named)) {
		list = append(list, named[name])
	}
	return list
}

// These methods implement etcdauth.AuthBackend.

func (*backend) CreateAuthBuckets()                 {}
func (*backend) ForceCommit()                       {}
func (b *backend) ReadTx() etcdauth.AuthReadTx      { return b }
func (b *backend) BatchTx() etcdauth.AuthBatchTx    { return b }
func (b *backend) GetUser(name string) *authpb.User { return b.users[name] }
func (b *backend) GetRole(name string) *authpb.Role { return b.roles[name] }
func (b *backend) GetAllUsers() []*authpb.User      { return inOrder(b.users) }
func (b *backend) GetAllRoles() []*authpb.Role      { return inOrder(b.roles) }

// These methods implement etcdauth.AuthReadTx and etcdauth.AuthBatchTx.

func (*backend) RLock()                                   {}
func (*backend) RUnlock()                                 {}
func (*backend) Lock()                                    {}
func (*backend) Unlock()                                  {}
func (b *backend) UnsafeReadAuthEnabled() bool            { return b.enabled }
func (b *backend) UnsafeReadAuthRevision() uint64         { return b.revision }
func (b *backend) UnsafeGetUser(name string) *authpb.User { return b.users[name] }
func (b *backend) UnsafeGetRole(name string) *authpb.Role { return b.roles[name] }
func (b *backend) UnsafeGetAllUsers() []*authpb.User      { return inOrder(b.users) }
func (b *backend) UnsafeGetAllRoles() []*authpb.Role      { return inOrder(b.roles) }
func (b *backend) UnsafeSaveAuthEnabled(enabled bool)     { b.enabled = enabled }
func (b *backend) UnsafeSaveAuthRevision(revision uint64) { b.revision = revision }
func (b *backend) UnsafePutUser(u *authpb.User)           { b.users[string(u.Name)] = u }
func (b *backend) UnsafePutRole(r *authpb.Role)           { b.roles[string(r.Name)] = r }
func (b *backend) UnsafeDeleteUser(name string)           { delete(b.users, name) }
func (b *backend) UnsafeDeleteRole(name string)           { delete(b.roles, name) }
