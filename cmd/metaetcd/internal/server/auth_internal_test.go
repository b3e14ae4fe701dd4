package server

import (
	"bufio"
	"context"
	"errors"
	"fmt"
	"maps"
	"net/http"
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/gorilla/websocket"
	"github.com/prometheus/client_golang/prometheus"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"go.uber.org/zap"
	"google.golang.org/genproto/googleapis/api/annotations"
	"google.golang.org/grpc"
	"google.golang.org/grpc/metadata"
	"google.golang.org/protobuf/encoding/protojson"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"
	"google.golang.org/protobuf/reflect/protoregistry"
	"google.golang.org/protobuf/types/dynamicpb"

	"go.etcd.io/etcd/api/v3/authpb"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"

	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/survey"
	"github.com/metaetcd/metaetcd/metaetcdtest"
)

// These need no login. Everything else that the server offers must ask for one.
var (
	publicMethods = strings.Fields(`/etcdserverpb.Auth/Authenticate /etcdserverpb.Auth/AuthStatus
		/grpc.health.v1.Health/Check /grpc.health.v1.Health/List /grpc.health.v1.Health/Watch`)
	publicRoutes = []string{"/", "GET /version", "GET /debug/vars"} // "/" is /metrics and the health endpoints
)

// TestAuth runs a server in which the user ann may read the key "a".
func TestAuth(t *testing.T) {
	const maxOpenStreams = 100
	cluster := metaetcdtest.New(t, 1, metaetcdtest.WithUnsafeNoFsync())
	o := parse(t, plainAndTLS(t, "--bcrypt-cost=4", "--max-open-streams="+strconv.Itoa(maxOpenStreams))...)
	ports, err := o.Listen()
	require.NoError(t, err)
	clusters := cluster.Config()
	s, err := o.New(t.Context(), ports, Config{
		Meta: cluster.Client(t), Clusters: func() []survey.Cluster { return survey.Clusters(clusters.Coordinator, clusters.Members) }, Metrics: prometheus.NewRegistry(), Logger: zap.NewNop(),
	})
	require.NoError(t, err)
	t.Cleanup(func() { s.Stop(t.Context()) })
	url := ports.URLs()[0]
	token := enableAuth(t, pb.NewAuthClient(dial(t, url)))

	t.Run("every method needs a login", func(t *testing.T) {
		conns := []*grpc.ClientConn{dial(t, url), dial(t, ports.URLs()[1])} // one for each gRPC server
		for name, method := range methodsOf(t, s.frontend.direct) {
			if slices.Contains(publicMethods, name) {
				continue
			}
			for _, conn := range conns {
				assert.Contains(t, firstResponse(bounded(t), conn, name, method), "user name is empty", name)
				assert.Contains(t, firstResponse(metadata.AppendToOutgoingContext(bounded(t), "token", "x"), conn, name, method), "invalid auth token", name)
			}
			rule, _ := proto.GetExtension(method.Options(), annotations.E_Http).(*annotations.HttpRule)
			if name == pb.KV_RangeStream_FullMethodName && rule == nil {
				continue // etcd gives it no route
			}
			require.NotEmpty(t, rule.GetPost(), name)
			for _, binding := range append([]*annotations.HttpRule{rule}, rule.AdditionalBindings...) {
				for _, path := range []string{binding.GetPost(), strings.Replace(binding.GetPost(), "/v3/", "/v3beta/", 1)} {
					assert.Contains(t, firstLine(t, url+path, method), "user name is empty", path)
				}
				if method.IsStreamingClient() { // the others wait for the end of the request
					assert.Contains(t, firstMessage(t, url+binding.GetPost(), protojson.Format(sample(method))), "user name is empty", name)
				}
			}
		}
		assert.ElementsMatch(t, append([]string{"/v3/", "/v3beta/"}, publicRoutes...), slices.Collect(maps.Keys(o.routes(nil, nil))))
		for _, path := range []string{"/health", "/readyz", "/livez", "/metrics", "/version"} {
			assert.Equal(t, http.StatusOK, request(t, nil, http.MethodGet, url+path, "").code, path)
		}
	})
	t.Run("a malformed request is rejected first", func(t *testing.T) {
		const mistyped = `{"success":[{"put":{"key":"YQ=="}}]}` // for request_put
		for _, token := range []string{token, "x"} {
			got := request(t, nil, http.MethodPost, url+"/v3/kv/txn", mistyped, "Authorization", token)
			assert.Equal(t, http.StatusBadRequest, got.code)
			assert.Contains(t, got.body, rpctypes.ErrKeyNotFound.Error())
		}
	})
	t.Run("tokens over HTTP", func(t *testing.T) {
		for key, denied := range map[string]bool{"YQ==": false, "Yg==": true} {
			body := fmt.Sprintf(`{"key": %q}`, key)
			for _, got := range []string{
				request(t, nil, http.MethodPost, url+"/v3/kv/range", body, "Authorization", token).body,
				firstMessage(t, url+"/v3/watch", `{"create_request": `+body+"}", "Bearer", token),
			} {
				assert.Equal(t, denied, strings.Contains(got, "etcdserver: "), got)
				assert.Equal(t, denied, strings.Contains(got, "permission denied"), got)
				assert.True(t, denied || strings.Contains(got, "header"), got)
			}
		}
		assert.NotContains(t, request(t, nil, http.MethodGet, url+"/metrics", "").body, token)
	})
	t.Run("watchers are rejected in order", func(t *testing.T) {
		stream, err := pb.NewWatchClient(dial(t, url)).Watch(metadata.AppendToOutgoingContext(bounded(t), "token", token))
		require.NoError(t, err)
		negative, denied := create("a"), rpctypes.ErrGRPCPermissionDenied.Error()
		negative.GetCreateRequest().StartRevision = -1
		for _, req := range []*pb.WatchRequest{create("a"), create("b"), negative, create(""), create("a")} {
			require.NoError(t, stream.Send(req))
		}
		for _, reason := range []string{"", denied, rpctypes.ErrCompacted.Error(), denied, ""} {
			resp, err := stream.Recv()
			require.NoError(t, err)
			require.True(t, resp.Created)
			require.Equal(t, reason, resp.CancelReason)
		}
	})
	t.Run("anonymous streams leave the limit to users", func(t *testing.T) {
		watches := pb.NewWatchClient(dial(t, url))
		watch := func(ctx context.Context) (*pb.WatchResponse, error) {
			stream, err := watches.Watch(ctx)
			require.NoError(t, err)
			_ = stream.Send(create("a")) // Recv returns the error
			return stream.Recv()
		}
		for open := 0; ; open++ {
			resp, err := watch(bounded(t))
			if err != nil {
				require.ErrorIs(t, err, rpctypes.ErrGRPCRequestTooManyRequests)
				break
			}
			require.True(t, resp.Canceled)
			require.Less(t, open, maxOpenStreams)
		}
		resp, err := watch(metadata.AppendToOutgoingContext(bounded(t), "token", token))
		require.NoError(t, err)
		require.False(t, resp.Canceled)
	})
}

// enableAuth returns ann's token.
func enableAuth(t *testing.T, c pb.AuthClient) string {
	t.Helper()
	ctx := bounded(t)
	for _, name := range []string{"root", "ann"} {
		_, user := c.UserAdd(ctx, &pb.AuthUserAddRequest{Name: name, Password: "secret"})
		_, role := c.RoleAdd(ctx, &pb.AuthRoleAddRequest{Name: name})
		_, grant := c.UserGrantRole(ctx, &pb.AuthUserGrantRoleRequest{User: name, Role: name})
		require.NoError(t, errors.Join(user, role, grant))
	}
	_, err := c.RoleGrantPermission(ctx, &pb.AuthRoleGrantPermissionRequest{Name: "ann", Perm: &authpb.Permission{Key: []byte("a")}})
	require.NoError(t, err)
	_, err = c.AuthEnable(ctx, &pb.AuthEnableRequest{})
	require.NoError(t, err)
	resp, err := c.Authenticate(ctx, &pb.AuthenticateRequest{Name: "ann", Password: "secret"})
	require.NoError(t, err)
	return resp.Token
}

// methodsOf returns the methods of a server by their full names.
func methodsOf(t testing.TB, server *grpc.Server) map[string]protoreflect.MethodDescriptor {
	t.Helper()
	methods := map[string]protoreflect.MethodDescriptor{}
	for service, info := range server.GetServiceInfo() {
		for _, m := range info.Methods {
			found, err := protoregistry.GlobalFiles.FindDescriptorByName(protoreflect.FullName(service + "." + m.Name))
			require.NoError(t, err)
			methods["/"+service+"/"+m.Name] = found.(protoreflect.MethodDescriptor)
		}
	}
	require.Contains(t, methods, pb.KV_Range_FullMethodName)
	return methods
}

// sample returns a valid request for a method.
func sample(method protoreflect.MethodDescriptor) proto.Message {
	if method.Input().Name() == "WatchRequest" {
		return create("a")
	}
	req := dynamicpb.NewMessage(method.Input())
	if key := method.Input().Fields().ByName("key"); key != nil {
		req.Set(key, protoreflect.ValueOfBytes([]byte("a")))
	}
	return req
}

// firstResponse calls a method, and returns its first response or its error.
func firstResponse(ctx context.Context, conn *grpc.ClientConn, name string, method protoreflect.MethodDescriptor) string {
	stream, err := conn.NewStream(ctx, &grpc.StreamDesc{ServerStreams: true}, name)
	if err != nil {
		return err.Error()
	}
	_ = stream.SendMsg(sample(method)) // RecvMsg returns the error
	resp := dynamicpb.NewMessage(method.Output())
	if err := stream.RecvMsg(resp); err != nil {
		return err.Error()
	}
	return protojson.Format(resp)
}

// firstLine calls a method through the gateway.
func firstLine(t *testing.T, url string, method protoreflect.MethodDescriptor) string {
	t.Helper()
	req, err := http.NewRequestWithContext(bounded(t), http.MethodPost, url, strings.NewReader(protojson.Format(sample(method))))
	require.NoError(t, err)
	resp, err := (&http.Transport{DisableKeepAlives: true}).RoundTrip(req)
	require.NoError(t, err)
	defer func() { _ = resp.Body.Close() }()
	line, _ := bufio.NewReader(resp.Body).ReadString('\n')
	return line
}

// firstMessage sends a request over a websocket.
func firstMessage(t *testing.T, url, body string, protocols ...string) string {
	t.Helper()
	conn, resp, err := (&websocket.Dialer{Subprotocols: protocols}).DialContext(bounded(t), strings.Replace(url, "http", "ws", 1), nil)
	require.NoError(t, err)
	defer func() { _, _ = conn.Close(), resp.Body.Close() }()
	require.NoError(t, conn.SetReadDeadline(time.Now().Add(waitTimeout)))
	require.NoError(t, conn.WriteMessage(websocket.TextMessage, []byte(body)))
	_, message, err := conn.ReadMessage()
	require.NoError(t, err, url)
	return string(message)
}
