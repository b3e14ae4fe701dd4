package auth

import (
	"context"
	"crypto/hmac"
	"crypto/sha256"
	"encoding/base64"
	"encoding/binary"
	"strings"
	"time"

	lru "github.com/hashicorp/golang-lru/v2"
	"google.golang.org/grpc/metadata"

	"go.etcd.io/etcd/api/v3/authpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	etcdauth "go.etcd.io/etcd/server/v3/auth"
)

// tokens issues and verifies the kind of token that --auth-token names.
type tokens struct {
	provider etcdauth.TokenProvider
	simple   *simpleTokens // nil if the provider issues the tokens
}

// issue returns a token for a user whose password has been checked against v.
func (t *tokens) issue(ctx context.Context, v *view, user string) (string, error) {
	if t.simple != nil {
		return t.simple.issue(v.data, user), nil
	}
	resp, err := v.Authenticate(ctx, user, "")
	return resp.GetToken(), err
}

// verify returns the user whose token a call carries, or nil if it has none.
func (t *tokens) verify(ctx context.Context, v *view) (*etcdauth.AuthInfo, error) {
	if t.simple == nil {
		info, err := v.AuthInfoFromCtx(ctx)
		if info != nil && info.Revision < v.data.minTokenRevision {
			// etcd checks the revision only for keys, so root's old token could
			// still manage users after a change of the password.
			return nil, etcdauth.ErrAuthOldRevision
		}
		return info, err
	}
	for _, field := range []string{rpctypes.TokenFieldNameGRPC, rpctypes.TokenFieldNameSwagger} {
		if values := metadata.ValueFromIncomingContext(ctx, field); len(values) > 0 {
			user, ok := t.simple.verify(v.data, strings.TrimPrefix(values[0], "Bearer "))
			if !ok {
				return nil, etcdauth.ErrInvalidAuthToken
			}
			return &etcdauth.AuthInfo{Username: user, Revision: v.Revision()}, nil
		}
	}
	return nil, nil
}

// simpleTokens behave like etcd's, but every server can verify them. A token is
// a signature, the time of the login and the user's name. The signature also
// covers the password's hash, so a new password ends the user's tokens.
type simpleTokens struct {
	ttl time.Duration
	// used holds when this server last accepted a token, by its signature. As
	// in etcd, each use extends a token's life.
	used *lru.Cache[[sha256.Size]byte, time.Time]
}

const (
	timeBytes = 8
	// maxUsedTokens limits simpleTokens.used. An evicted token lasts for the TTL
	// from its login.
	maxUsedTokens = 100_000
)

func newSimpleTokens(ttl time.Duration) *simpleTokens {
	used, _ := lru.New[[sha256.Size]byte, time.Time](maxUsedTokens) // the size is valid
	return &simpleTokens{ttl, used}
}

func sign(key, issued []byte, user *authpb.User) []byte {
	mac := hmac.New(sha256.New, key)
	mac.Write(issued)
	mac.Write(binary.BigEndian.AppendUint64(nil, uint64(len(user.Name))))
	mac.Write(user.Name)
	mac.Write(user.Password)
	return mac.Sum(nil)
}

func (*simpleTokens) issue(data *backend, user string) string {
	issued := binary.BigEndian.AppendUint64(nil, uint64(time.Now().UnixNano()))
	token := append(sign(data.tokenKey, issued, data.users[user]), issued...)
	return base64.RawURLEncoding.EncodeToString(append(token, user...))
}

func (t *simpleTokens) verify(data *backend, token string) (user string, ok bool) {
	raw, err := base64.RawURLEncoding.DecodeString(token)
	if err != nil || len(raw) < sha256.Size+timeBytes {
		return "", false
	}
	signature, issued := [sha256.Size]byte(raw), raw[sha256.Size:sha256.Size+timeBytes]
	user = string(raw[sha256.Size+timeBytes:])
	if u := data.users[user]; u == nil || !hmac.Equal(signature[:], sign(data.tokenKey, issued, u)) {
		return "", false
	}
	now := time.Now()
	if now.Sub(time.Unix(0, int64(binary.BigEndian.Uint64(issued)))) >= t.ttl {
		if last, ok := t.used.Peek(signature); !ok || age(last, now) >= t.ttl {
			return "", false
		}
	}
	t.used.Add(signature, now)
	return user, true
}
