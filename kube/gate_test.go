package kube

import (
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
	"k8s.io/apimachinery/pkg/util/version"
	"k8s.io/component-base/featuregate"
	"k8s.io/klog/v2"

	"github.com/metaetcd/metaetcd/internal/testutil/tier"
)

func TestGetFromCacheIsOffUnlessSet(t *testing.T) {
	tier.Set(t, tier.CI)
	specs := featuregate.VersionedSpecs{
		{Version: version.MustParse("1.38"), Default: true, PreRelease: featuregate.Beta},
		{Version: version.MustParse("1.99"), Default: true, PreRelease: featuregate.GA, LockToDefault: true},
	}
	for name, c := range map[string]struct {
		version, flag string
		enabled       bool
		log           string
	}{
		"by default":           {version: "1.38", log: "turned the feature gate ConsistentGetFromCache off"},
		"with all beta gates":  {version: "1.38", flag: "AllBeta=true", log: "turned"},
		"turned on":            {version: "1.38", flag: "ConsistentGetFromCache=true", enabled: true, log: "stays on"},
		"turned off":           {version: "1.38", flag: "ConsistentGetFromCache=false", log: "^$"},
		"emulating an earlier": {version: "1.37", log: "^$"},
		"locked":               {version: "1.99", enabled: true, log: "stays on"},
	} {
		t.Run(name, func(t *testing.T) {
			gates := featuregate.NewVersionedFeatureGate(version.MustParse(c.version))
			require.NoError(t, gates.AddVersioned(map[featuregate.Feature]featuregate.VersionedSpecs{getFromCache: specs}))
			require.NoError(t, gates.Set(c.flag))
			defer klog.CaptureState().Restore()
			var log strings.Builder
			klog.LogToStderr(false)
			klog.SetOutput(&log)

			disableGetFromCache(gates)
			require.Equal(t, c.enabled, gates.Enabled(getFromCache))
			require.Empty(t, gates.Validate())
			require.Regexp(t, c.log, log.String())
		})
	}
}
