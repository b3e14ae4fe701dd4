package node

import (
	"context"
	"errors"
	"fmt"
	"net"
	"net/http"
	"net/url"
	"slices"
	"strconv"
	"strings"
	"time"

	"go.etcd.io/etcd/client/pkg/v3/transport"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc"
	"google.golang.org/grpc/backoff"

	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/command/node/rules"
	"github.com/metaetcd/metaetcd/internal/cluster/configfile"
	"github.com/metaetcd/metaetcd/internal/keyspace"
)

// changeTimeout limits a change of a member list.
const changeTimeout = 10 * time.Second

// parseAddress takes an endpoint that has passed configfile's checks.
func parseAddress(endpoint string) (rules.Address, error) {
	u, err := url.Parse(endpoint)
	if err != nil || !strings.HasPrefix(u.Scheme, "http") {
		return rules.Address{}, errors.New("a node needs endpoints with a host and a port")
	}
	port, _ := strconv.Atoi(u.Port())
	if port == 65535 {
		return rules.Address{}, errors.New("peers use the port after the endpoint's, and there is none after 65535")
	}
	host := normalHost(u.Hostname())
	at := func(port int) string { return u.Scheme + "://" + net.JoinHostPort(host, strconv.Itoa(port)) }
	return rules.Address{Host: host, Client: at(port), Peer: at(port + 1)}, nil
}

func normalHost(host string) string {
	if ip := net.ParseIP(strings.Trim(host, "[]")); ip != nil {
		return ip.String()
	}
	return strings.ToLower(host)
}

// cluster is an etcd cluster that the file lists.
type cluster struct {
	name  string
	spare bool
	configfile.Cluster
	servers []rules.Address // sorted

	probeTimeout time.Duration
	silences     silences

	clients map[rules.Address]*clientv3.Client // set by connect, like http
	http    *http.Client
	outside *http.Client // reaches the own host as the others do
}

// clustersOf returns the coordinator, the members and the spares.
func clustersOf(file *configfile.File) ([]*cluster, error) {
	if err := file.Check(); err != nil {
		return nil, err
	}
	var all []*cluster
	coordinator := configfile.Member{Name: rules.CoordinatorName, Cluster: file.Coordinator}
	for i, m := range slices.Concat([]configfile.Member{coordinator}, file.Members, file.Spares) {
		if !keyspace.IsPlainName(m.Name) || slices.ContainsFunc(all, func(c *cluster) bool { return c.name == m.Name }) {
			return nil, fmt.Errorf("a node cannot name a directory %q: each cluster needs its own name, of letters, digits and ._-", m.Name)
		}
		c := &cluster{name: m.Name, spare: i > len(file.Members), Cluster: m.Cluster, probeTimeout: probeTimeout}
		if err := c.Resolve(file.Credentials); err != nil {
			return nil, fmt.Errorf("%s: %w", c.name, err)
		}
		for _, endpoint := range c.Endpoints {
			a, err := parseAddress(endpoint)
			if err != nil {
				return nil, fmt.Errorf("%s: %w", c.name, err)
			}
			c.servers = append(c.servers, a)
		}
		slices.SortFunc(c.servers, func(a, b rules.Address) int { return strings.Compare(a.Client, b.Client) })
		all = append(all, c)
	}
	return all, nil
}

// indexOf returns the position of a host's server, or -1.
func (c *cluster) indexOf(host string) int {
	return slices.IndexFunc(c.servers, func(a rules.Address) bool { return a.Host == host })
}

// list returns the endpoints, in the form that nodes compare.
func (c *cluster) list() string {
	var endpoints []string
	for _, a := range c.servers {
		endpoints = append(endpoints, a.Client)
	}
	return strings.Join(endpoints, ",")
}

func (c *cluster) tlsInfo() transport.TLSInfo {
	return transport.TLSInfo{CertFile: c.Cert, KeyFile: c.Key, TrustedCAFile: c.CACert}
}

// connect creates a client for each server, and waits for none. They reach the
// host own at ownIP, because its name may not resolve yet. Both may be empty.
func (c *cluster) connect(ctx context.Context, own, ownIP string) error {
	dial := func(ctx context.Context, to string) (net.Conn, error) {
		if host, port, _ := net.SplitHostPort(to); host == own {
			to = net.JoinHostPort(ownIP, port)
		}
		return new(net.Dialer).DialContext(ctx, "tcp", to)
	}
	tlsConfig, err := c.tlsInfo().ClientConfig()
	if err != nil {
		return err
	}
	c.http = &http.Client{Transport: &http.Transport{
		TLSClientConfig: tlsConfig, TLSHandshakeTimeout: changeTimeout,
		DialContext: func(ctx context.Context, _, to string) (net.Conn, error) {
			ctx, cancel := context.WithTimeout(ctx, probeTimeout) // a dial outlives its request
			defer cancel()
			return dial(ctx, to)
		},
	}}
	c.outside = &http.Client{Transport: &http.Transport{TLSClientConfig: tlsConfig, DisableKeepAlives: true}, Timeout: probeTimeout}
	soon := backoff.Config{BaseDelay: quickInterval, Multiplier: 1, MaxDelay: quickInterval}
	dialer := configfile.Dialer{Options: []grpc.DialOption{
		grpc.WithContextDialer(dial), grpc.WithConnectParams(grpc.ConnectParams{Backoff: soon, MinConnectTimeout: 2 * probeTimeout}),
	}}
	c.clients = map[rules.Address]*clientv3.Client{}
	for _, a := range slices.Compact(slices.Clone(c.servers)) {
		client, err := dialer.Dial(ctx, configfile.Cluster{Endpoints: []string{a.Client}, Credentials: c.Credentials})
		if err != nil {
			return fmt.Errorf("%s: %w", c.name, err)
		}
		c.clients[a] = client
	}
	return nil
}

func (c *cluster) close() {
	for _, client := range c.clients {
		_ = client.Close()
	}
	if c.http != nil {
		c.http.CloseIdleConnections()
	}
}
