// Package nodetest has what the tests of node and of its packages share.
//
// The tests write a situation as text. Hosts are a, b, c…, and a cluster is x or y.
//
// A raft member is its ID and its host, as in 2b, and 2b? is a learner.
//
// An answer is "silent", "empty", "founding", "other" (empty, with another list), or a
// cluster and its member list, as in "x 1a 2b". With "x! 1a 2b", it has a quorum, and with
// "x- 1a 2b" its etcd is down. A word like "-1" says that it has removed member 1.
package nodetest

import (
	"strconv"
	"strings"
	"time"

	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/command/node/rules"
)

// AddressOf returns the address of the server on a host.
func AddressOf(host string) rules.Address {
	return rules.Address{Host: host, Client: "https://" + host + ":1", Peer: "https://" + host + ":2"}
}

// AnswerOf returns the answer of the server on a host.
func AnswerOf(host, text string) rules.Answer {
	a := rules.Answer{Address: AddressOf(host), SameList: text != "other"}
	states := map[string]rules.State{"silent": rules.Silent, "empty": rules.Empty, "other": rules.Empty, "founding": rules.Founding}
	if plain, ok := states[text]; ok {
		a.State = plain
		return a
	}
	words := strings.Fields(text)
	a.State, a.ClusterID, a.Quorum = rules.Running, uint64(text[0]), strings.HasSuffix(words[0], "!")
	if strings.HasSuffix(words[0], "-") {
		a.State = rules.Held
	}
	for _, word := range words[1:] {
		if word[0] == '-' {
			a.Removed = append(a.Removed, uint64(word[1]-'0'))
			continue
		}
		id, _ := strconv.ParseUint(word[:1], 10, 64)
		peers := []string{AddressOf(word[1:2]).Peer}
		a.Members = append(a.Members, rules.RaftMember{ID: id, PeerURLs: peers, IsLearner: strings.HasSuffix(word, "?")})
		if word[1:2] == host {
			a.MemberID = id
		}
	}
	return a
}

// Seen returns the situation of the server whose answer begins with a *.
func Seen(has rules.Data, text string) rules.Situation {
	s := rules.Situation{Name: "ash", Data: has, Room: Plenty, Listened: true, Leaderless: time.Hour, ResetPending: time.Hour}
	for i, one := range strings.Split(text, ", ") {
		if strings.HasPrefix(one, "*") {
			s.Self = i
		}
		s.Servers = append(s.Servers, AnswerOf(string(rune('a'+i)), strings.TrimPrefix(one, "*")))
	}
	s.Etcd.Started, s.Stored.Members = s.Servers[s.Self].State == rules.Running, s.Servers[s.Self].Members
	return s
}

// Plenty is the room on a disk that never fills up.
var Plenty = rules.Room{Needed: 1, Free: 1 << 40}
