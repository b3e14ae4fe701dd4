package status

import (
	"errors"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/roster"
)

func TestVerdict(t *testing.T) {
	up := Server{Cluster: "coordinator", Up: true}
	down := Server{Cluster: "ash", Errors: []string{"no response"}}
	alarmed := func(alarm string) Server {
		return Server{Cluster: "birch", Up: true, Errors: []string{"memberID:1 alarm:" + alarm + " "}}
	}
	require.Equal(t, "healthy: all 2 servers are up", (&Status{Servers: []Server{up, up}}).verdict(nil))
	moving := Status{Servers: []Server{up, up}, Topology: &roster.Topology{Move: &roster.Move{}}, Warnings: []string{"a", "b"}}
	require.Equal(t, "healthy: all 2 servers are up; a move is under way; 2 warnings", moving.verdict(nil))
	for want, s := range map[string]Status{
		"the meta cluster cannot be opened":                            {Servers: []Server{up}},
		"2 of 3 servers are down (ash)":                                {Servers: []Server{up, down, down}},
		"1 of 2 servers is down (ash); 1 of 2 servers is full (birch)": {Servers: []Server{down, alarmed("NOSPACE")}},
		"1 of 2 servers reports an error (birch)":                      {Servers: []Server{up, alarmed("CORRUPT")}},
		"1 of 2 servers denies access (ash)":                           {Servers: []Server{up, {Cluster: "ash", Up: true, Denied: "tls-error"}}},
		"member birch is damaged":                                      {Servers: []Server{up, alarmed("CORRUPT")}, Damaged: []Damage{{Member: "birch"}}},
	} {
		require.Equal(t, "unhealthy: "+want, s.verdict(errors.New("a problem")))
	}
}
