package memlimit

import (
	"testing"
	"testing/fstest"

	"github.com/stretchr/testify/require"
)

func TestLimitOfCgroup(t *testing.T) {
	const v1 = "5:cpu,cpuacct:/other\n4:memory:/a/b\n0::/\n"
	for name, c := range map[string]struct {
		groups string
		files  map[string]string
		want   int64
	}{
		"no cgroups":         {"", nil, unlimited},
		"v2 in a container":  {"0::/\n", map[string]string{"memory.max": "500"}, 500},
		"v2 without a limit": {"0::/a\n", map[string]string{"a/memory.max": "max"}, unlimited},
		"v2 with a parent's": {"0::/a/b:c\n", map[string]string{"a/b:c/memory.max": "900", "a/memory.max": "500"}, 500},
		"v1 on a host":       {v1, map[string]string{"memory/a/b/memory.limit_in_bytes": "500"}, 500},
		"v1 in a container":  {v1, map[string]string{"memory/memory.limit_in_bytes": "500"}, 500},
		"v1 without a limit": {v1, map[string]string{"memory/a/b/memory.limit_in_bytes": "9223372036854771712"}, unlimited},
	} {
		root := fstest.MapFS{"proc/self/cgroup": {Data: []byte(c.groups)}}
		for file, text := range c.files {
			root["sys/fs/cgroup/"+file] = &fstest.MapFile{Data: []byte(text + "\n")}
		}
		require.Equal(t, c.want, min(ofCgroup(root), unlimited), name)
	}
}
