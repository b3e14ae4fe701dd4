package node

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"os"
	"slices"
	"strconv"
	"sync"
	"syscall"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/version"
	clientv3 "go.etcd.io/etcd/client/v3"
	"golang.org/x/sync/singleflight"

	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/command/node/rules"
)

// This file asks the servers of a cluster.

const (
	// probeTimeout is how long a server has to answer before it counts as silent.
	probeTimeout = 2 * time.Second
	// retryWait is how long a probe waits for a server that was silent the last time.
	retryWait = 50 * time.Millisecond
	// startTime is how long a new etcd may take to answer.
	startTime = 5 * time.Second
)

// probe asks all servers at once. self is the node's own, or -1.
func (c *cluster) probe(ctx context.Context, self int) rules.Answers {
	all := make(rules.Answers, len(c.servers))
	var wg sync.WaitGroup
	for i, at := range c.servers {
		wg.Go(func() {
			if i == self {
				all[i] = c.askServer(ctx, at)
			} else {
				all[i] = c.silences.ask(ctx, at, c.askOther)
			}
		})
	}
	wg.Wait()
	return all
}

// silences remembers the servers that were silent when last asked. They are asked in
// the background until they answer, so that a dead host does not add probeTimeout to
// every step of a recovery. It is safe for concurrent use.
type silences struct {
	retries singleflight.Group

	mu   sync.Mutex
	last map[rules.Address]lastHeard // also of those that have answered
}

type lastHeard struct {
	rules.Answer
	emptyAt time.Time // when it last had no data
}

// ask returns a fresh answer, or silence, which is always a safe thing to assume.
func (s *silences) ask(ctx context.Context, at rules.Address, ask func(context.Context, rules.Address) rules.Answer) rules.Answer {
	if _, was := s.wasSilent(at); was {
		select {
		case <-s.retries.DoChan(at.Peer, func() (any, error) { return s.note(ask(context.WithoutCancel(ctx), at)), nil }):
		case <-time.After(retryWait):
		}
	}
	if a, still := s.wasSilent(at); still {
		return a
	}
	return s.note(ask(ctx, at))
}

func (s *silences) wasSilent(at rules.Address) (rules.Answer, bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	last, asked := s.last[at]
	return last.Answer, asked && last.State == rules.Silent
}

// note records an answer, and returns it with what the earlier ones add.
func (s *silences) note(a rules.Answer) rules.Answer {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.last == nil {
		s.last = map[rules.Address]lastHeard{}
	}
	emptyAt := s.last[a.Address].emptyAt
	if a.State == rules.Empty || a.State == rules.Founding {
		emptyAt = time.Now()
	}
	a.WasEmpty = a.State == rules.Silent && time.Since(emptyAt) < startTime
	s.last[a.Address] = lastHeard{a, emptyAt}
	return a
}

// askOther is askServer for another host. An outdated DNS record can lead to a server
// of another cluster, which has the same certificate.
func (c *cluster) askOther(ctx context.Context, at rules.Address) rules.Answer {
	a := c.askServer(ctx, at)
	if _, listed := a.Members.ByAddress(at); a.State == rules.Running && !listed {
		return rules.Answer{Address: at, Err: errors.New("the etcd there does not have that address in its member list")}
	}
	return a
}

func (c *cluster) askServer(ctx context.Context, at rules.Address) rules.Answer {
	ctx, cancel := context.WithTimeout(ctx, c.probeTimeout)
	defer cancel()
	a, err := c.askPeer(ctx, c.http, at)
	if err != nil {
		return rules.Answer{Address: at, Err: rootCause(err)}
	}
	if a.State == rules.Running {
		if q, err := c.askQuorum(ctx, at); err == nil {
			return q
		}
	}
	return a
}

// rootCause drops the addresses from an error, whose ports would differ each time.
func rootCause(err error) error {
	if _, ok := errors.AsType[*net.DNSError](err); ok {
		return errors.New("the name does not resolve")
	}
	for errors.Unwrap(err) != nil {
		err = errors.Unwrap(err)
	}
	if os.IsTimeout(err) || errors.Is(err, syscall.EHOSTUNREACH) { // a dead host gives these in turn, and each change is logged
		return os.ErrDeadlineExceeded
	}
	return err
}

func get(ctx context.Context, client *http.Client, url string) (*http.Response, error) {
	req, err := http.NewRequestWithContext(ctx, http.MethodGet, url, nil)
	if err != nil {
		return nil, err
	}
	return client.Do(req)
}

// askPeer asks a server's peer port, which etcd serves even without a quorum, and
// a placeholder while etcd is down.
func (c *cluster) askPeer(ctx context.Context, client *http.Client, at rules.Address) (rules.Answer, error) {
	resp, err := get(ctx, client, at.Peer+"/members")
	if err != nil {
		return rules.Answer{}, err
	}
	defer func() { _ = resp.Body.Close() }()
	body, err := io.ReadAll(io.LimitReader(resp.Body, 1<<20))
	if err != nil {
		return rules.Answer{}, err
	}
	if said, ok := placeholderStates[resp.Header.Get(stateHeader)]; ok && resp.Header.Get(serverHeader) == at.Client {
		var h holding
		_ = json.Unmarshal(body, &h) // the headers alone give the state
		return rules.Answer{
			Address: at, State: said, ClusterID: h.ClusterID, MemberID: h.MemberID, Members: h.Members,
			SameList: resp.Header.Get(endpointsHeader) == c.list(), Index: h.Index, Why: h.Why, Nonce: h.Nonce,
		}, nil
	}
	a := rules.Answer{Address: at, State: rules.Running}
	a.ClusterID, err = strconv.ParseUint(resp.Header.Get(clusterIDHeader), 16, 64)
	if err != nil || json.Unmarshal(body, &a.Members) != nil {
		return rules.Answer{}, errors.New("something else answers there")
	}
	if i := slices.IndexFunc(a.Members, func(m rules.RaftMember) bool { return m.IsAt(at) }); i >= 0 {
		a.MemberID = a.Members[i].ID
		if hasJustJoined(body) {
			a.Members[i].IsLearner = true
		}
	}
	return a, nil
}

// hasJustJoined reports whether an etcd has its member list from its flags, where it
// is a voter, and not yet from the log. A list from the log would have the client
// URLs of the server that added this etcd.
func hasJustJoined(memberList []byte) bool {
	type member struct {
		ClientURLs []string `json:"clientURLs"`
	}
	var members []member
	if json.Unmarshal(memberList, &members) != nil || len(members) < 2 {
		return false
	}
	return !slices.ContainsFunc(members, func(m member) bool { return len(m.ClientURLs) > 0 })
}

// askQuorum reads the member list linearizably.
func (c *cluster) askQuorum(ctx context.Context, at rules.Address) (rules.Answer, error) {
	return c.askMemberList(ctx, at, true)
}

// askMemberList reads the member list of a server that has a leader.
func (c *cluster) askMemberList(ctx context.Context, at rules.Address, linearizable bool) (rules.Answer, error) {
	list := pb.NewClusterClient(c.clients[at].ActiveConnection()).MemberList // clientv3's would retry until ctx ends
	resp, err := list(clientv3.WithRequireLeader(ctx), &pb.MemberListRequest{Linearizable: linearizable})
	if err != nil {
		return rules.Answer{}, err
	}
	a := rules.Answer{
		Address: at, State: rules.Running, Quorum: linearizable,
		ClusterID: resp.Header.GetClusterId(), MemberID: resp.Header.GetMemberId(),
	}
	for _, m := range resp.Members {
		a.Members = append(a.Members, rules.RaftMember{ID: m.ID, PeerURLs: m.PeerURLs, IsLearner: m.IsLearner})
	}
	return a, nil
}

func (c *cluster) askStatus(ctx context.Context, at rules.Address) (*pb.StatusResponse, error) {
	ctx, cancel := context.WithTimeout(ctx, c.probeTimeout)
	defer cancel()
	return pb.NewMaintenanceClient(c.clients[at].ActiveConnection()).Status(ctx, &pb.StatusRequest{})
}

// removedAmong returns the raft IDs in ids whose removal the etcd q has on record.
func (c *cluster) removedAmong(ctx context.Context, q rules.Answer, ids []uint64) []uint64 {
	return slices.DeleteFunc(slices.Clone(ids), func(id uint64) bool { return q.Members.Has(id) || !c.hasRemoved(ctx, q, id) })
}

// hasRemoved asks an etcd whether it has a member's removal on record, in the way that
// a removed etcd learns it. The request names no recipient, so it never opens a stream.
func (c *cluster) hasRemoved(ctx context.Context, q rules.Answer, id uint64) bool {
	ctx, cancel := context.WithTimeout(ctx, c.probeTimeout)
	defer cancel()
	req, err := http.NewRequestWithContext(ctx, http.MethodGet, fmt.Sprintf("%s/raft/stream/message/%x", q.Peer, id), nil)
	if err != nil {
		return false
	}
	req.Header.Set(clusterIDHeader, strconv.FormatUint(q.ClusterID, 16))
	req.Header.Set("X-Server-Version", version.Version)
	req.Header.Set("X-Min-Cluster-Version", version.MinClusterVersion)
	resp, err := c.http.Do(req)
	if err != nil {
		return false
	}
	_ = resp.Body.Close()
	return resp.StatusCode == http.StatusGone
}
