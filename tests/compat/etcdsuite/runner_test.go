package main

import (
	"os"
	"regexp"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/metaetcd/metaetcd/internal/testutil/tier"
	"github.com/metaetcd/metaetcd/tests/compat/etcdsuite/suite"
)

// TestSome runs etcd's tests of clientv3.KV on a meta cluster, which also shows that the
// runner works. TestAll runs all of etcd's tests.
func TestSome(t *testing.T) {
	tier.Set(t, tier.CI)
	expected, err := suite.Expected()
	require.NoError(t, err)
	r := &runner{
		packages: []string{"integration/clientv3"}, only: regexp.MustCompile(` Test(KV|Txn|Namespace)`),
		out: os.Stderr, count: 1, parallel: 2, verbose: testing.Verbose(), expected: expected,
	}
	require.NoError(t, r.run(t.Context(), true))
}

func TestAll(t *testing.T) {
	tier.Set(t, tier.Long)
	require.NoError(t, run(t.Context(), []string{"-v", "-side=meta"}))
}
