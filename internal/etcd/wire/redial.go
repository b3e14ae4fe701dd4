package wire

import (
	"net"
	"net/url"
	"slices"
	"strings"
	"sync"

	clientv3 "go.etcd.io/etcd/client/v3"
)

// endpointsMu serializes the calls of redial with each other, and with clientv3's Dial and
// gRPC's ResetConnectBackoff. Those two methods take no lock when they read the state that
// redial changes. The mutex is global because several metaetcd instances may share a client.
var endpointsMu sync.Mutex

// redial makes cli replace its connection to an endpoint, which also resolves the endpoint's host
// name again. Calls in flight finish on the old connection.
//
// gRPC has no method for that, but it drops the connection of an address that is removed from
// the endpoint list. The list must not become empty, so redial briefly replaces the endpoint
// with an equivalent address whose port has a leading zero. A Unix socket has no port, and so
// keeps its connection.
func redial(cli *clientv3.Client, endpoint string) {
	endpointsMu.Lock()
	defer endpointsMu.Unlock()
	endpoints := cli.Endpoints()
	respelled := slices.Clone(endpoints)
	for i, e := range endpoints {
		_, port, err := net.SplitHostPort(hostOf(e))
		if err == nil && withoutUser(e) == endpoint && !strings.HasPrefix(e, "unix") {
			at := strings.LastIndex(e, ":"+port) + 1
			respelled[i] = e[:at] + "0" + e[at:]
		}
	}
	if slices.Equal(respelled, endpoints) {
		return
	}
	cli.SetEndpoints(respelled...)
	// Restore the original endpoints, unless the application has set others in the meantime.
	if slices.Equal(cli.Endpoints(), respelled) {
		cli.SetEndpoints(endpoints...)
	}
}

// leaveServer redials cli's endpoint if it has only one. A single endpoint may stand
// for several servers, as a DNS name or a load balancer does. Without a new
// connection, gRPC would keep using a server that is cut off from its cluster. With
// several endpoints, requests find the other servers by themselves.
func leaveServer(cli *clientv3.Client) {
	if endpoints := Endpoints(cli); len(endpoints) == 1 {
		redial(cli, endpoints[0])
		forgetLogin(cli.Auth)
	}
}

// endpointAt returns the endpoint of cli that has the given gRPC authority (host and port). If
// there is no such endpoint, it returns the authority.
func endpointAt(cli *clientv3.Client, authority string) string {
	for _, e := range Endpoints(cli) {
		if strings.TrimSuffix(hostOf(e), ":443") == authority {
			return e
		}
	}
	return authority
}

// hostOf returns the host and port of an endpoint.
func hostOf(endpoint string) string {
	if u, err := url.Parse(endpoint); err == nil && u.Host != "" {
		return u.Host
	}
	return endpoint
}

// Endpoints returns a client's endpoints, without any user and password.
func Endpoints(cli *clientv3.Client) []string {
	endpoints := cli.Endpoints() // Endpoints returns a copy, which is safe to modify.
	for i, e := range endpoints {
		endpoints[i] = withoutUser(e)
	}
	return endpoints
}

func withoutUser(endpoint string) string {
	if u, err := url.Parse(endpoint); err == nil && u.User != nil {
		u.User = nil
		return u.String()
	}
	return endpoint
}
