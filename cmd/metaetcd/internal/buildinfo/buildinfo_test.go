package buildinfo

import (
	"runtime/debug"
	"testing"

	"github.com/stretchr/testify/require"
)

func TestVersionOf(t *testing.T) {
	checkout := func(modified string) []debug.BuildSetting {
		return []debug.BuildSetting{
			{Key: "vcs.revision", Value: "087d8586ce15531440791f8f941cb745277aab3c"},
			{Key: "vcs.modified", Value: modified},
		}
	}
	for want, info := range map[string]*debug.BuildInfo{
		"v0.1.0":                   {Main: debug.Module{Version: "v0.1.0"}},
		"devel+087d8586ce15":       {Main: debug.Module{Version: "(devel)"}, Settings: checkout("false")},
		"devel+087d8586ce15.dirty": {Main: debug.Module{Version: "(devel)"}, Settings: checkout("true")},
		"(devel)":                  {},
	} {
		require.Equal(t, want, versionOf(info))
	}
}
