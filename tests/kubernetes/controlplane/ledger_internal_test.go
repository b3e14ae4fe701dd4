package controlplane

import (
	"errors"
	"testing"

	"github.com/stretchr/testify/require"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"

	"github.com/metaetcd/metaetcd/internal/testutil/tier"
)

func pod(version, request string) *metav1.PartialObjectMetadata {
	return &metav1.PartialObjectMetadata{
		Name: "a", ResourceVersion: version, Annotations: map[string]string{requestAnnotation: request},
	}
}

func TestLedgerAllowsOnlyWhatRequestsExplain(t *testing.T) {
	tier.Set(t, tier.CI)
	failed := errors.New("failed")
	states := map[string][]metav1.PartialObjectMetadata{
		"absent":    nil,
		"created":   {*pod("1", "create")},
		"updated":   {*pod("2", "update")},
		"rewritten": {*pod("3", "create")},
	}
	a := pod("", "")
	for name, c := range map[string]struct {
		then    func(*Ledger)
		allowed []string
	}{
		"nothing":       {func(*Ledger) {}, []string{"created"}},
		"update":        {func(l *Ledger) { l.wrote(Pods, a, pod("2", ""), "update", nil) }, []string{"updated"}},
		"failed update": {func(l *Ledger) { l.wrote(Pods, a, nil, "update", failed) }, []string{"created", "updated"}},
		"delete":        {func(l *Ledger) { l.deleted(Pods, a, nil) }, []string{"absent"}},
		"failed delete": {func(l *Ledger) { l.deleted(Pods, a, failed) }, []string{"absent", "created", "rewritten"}},
		"reused":        {func(l *Ledger) { l.wrote(Leases, a, pod("1", ""), "create", nil) }, nil},
	} {
		var l Ledger
		l.wrote(Pods, a, pod("1", ""), "create", nil)
		c.then(&l)
		var allowed []string
		for state, list := range states {
			if l.Verify(Pods, list) == nil {
				allowed = append(allowed, state)
			}
		}
		require.ElementsMatch(t, c.allowed, allowed, name)
	}
}
