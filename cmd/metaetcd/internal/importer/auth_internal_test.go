package importer

import (
	"context"
	"io"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/metaetcd/metaetcd/internal/authstore"
)

var errUnimplemented = status.Error(codes.Unimplemented, "unknown method")

// fakeAuth is an Auth service without AuthStatus, as in etcd 3.4, and without
// roles.
type fakeAuth struct {
	clientv3.Auth
	login, list error
	users       []string
}

func (*fakeAuth) AuthStatus(context.Context) (*clientv3.AuthStatusResponse, error) {
	return nil, errUnimplemented
}

func (a *fakeAuth) Authenticate(context.Context, string, string) (*clientv3.AuthenticateResponse, error) {
	return nil, a.login
}

func (a *fakeAuth) UserList(context.Context) (*clientv3.AuthUserListResponse, error) {
	return &clientv3.AuthUserListResponse{Users: a.users}, a.list
}

func (*fakeAuth) UserGet(context.Context, string) (*clientv3.AuthUserGetResponse, error) {
	return &clientv3.AuthUserGetResponse{}, nil
}

func (*fakeAuth) RoleList(context.Context) (*clientv3.AuthRoleListResponse, error) {
	return &clientv3.AuthRoleListResponse{}, nil
}

func TestSurveyOfUsers(t *testing.T) {
	root := []string{"root"}
	for name, c := range map[string]struct {
		source  fakeAuth
		enabled bool
		says    string
		fails   string
	}{
		"no Auth service":        {source: fakeAuth{login: errUnimplemented, list: errUnimplemented}},
		"no users":               {source: fakeAuth{login: rpctypes.ErrAuthNotEnabled}},
		"disabled":               {source: fakeAuth{login: rpctypes.ErrAuthNotEnabled, users: root}, says: "root's before `etcdctl auth enable`"},
		"login by certificate":   {source: fakeAuth{login: rpctypes.ErrAuthFailed, users: root}, enabled: true, says: "--client-cert-auth"},
		"enabled, but no list":   {source: fakeAuth{login: rpctypes.ErrAuthFailed, list: errUnimplemented}, fails: "unknown method"},
		"no response to a login": {source: fakeAuth{login: rpctypes.ErrTimeout}, fails: "timed out"},
		"too large":              {source: fakeAuth{users: []string{strings.Repeat("x", authstore.MaxBytes)}}, fails: "too large"},
	} {
		t.Run(name, func(t *testing.T) {
			var out strings.Builder
			j := &job{SkipPasswords: true, Out: &out, etcd: &clientv3.Client{Auth: &c.source}}
			if err := j.surveyAuth(t.Context()); c.fails != "" {
				require.ErrorContains(t, err, c.fails)
			} else {
				require.NoError(t, err)
			}
			require.Equal(t, c.enabled, j.authEnabled)
			require.Contains(t, out.String(), c.says)
		})
	}
}

func TestAuthenticationEnabledDuringTheImport(t *testing.T) {
	source := &fakeAuth{login: rpctypes.ErrAuthNotEnabled, users: []string{"root"}}
	j := &job{SkipPasswords: true, Out: io.Discard, etcd: &clientv3.Client{Auth: source}}
	require.NoError(t, j.surveyAuth(t.Context()))
	source.login = rpctypes.ErrAuthFailed
	require.ErrorContains(t, j.importAuth(t.Context()), "switched on or off")
}
