package chart

import (
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
	corev1 "k8s.io/api/core/v1"
	"sigs.k8s.io/yaml"

	"github.com/metaetcd/metaetcd/internal/settings"
	"github.com/metaetcd/metaetcd/internal/testutil/tier"
)

// With unchanged values, an upgrade must leave puts all the space that they had.
func TestReserveComesOnTopOfTheQuota(t *testing.T) {
	tier.Set(t, tier.CI)
	const quota = "etcd: {flags: {quota-backend-bytes: 900000}}\n"
	for name, want := range map[string]struct {
		values              string
		reserve             string // the value of serve's flag, if it has one
		member, coordinator int64  // their quotas, or 0 if the file has none
	}{
		"default":        {noKeys, "", (8<<30)*100/(100-settings.DefaultReserve) + 1, 0},
		"own quota":      {noKeys + quota, "", 1000001, 900000},
		"etcd's default": {noKeys + "etcd: {flags: {quota-backend-bytes: 0}}", "", (2<<30)*10/9 + 1, 0},
		"no quota":       {noKeys + "etcd: {flags: {quota-backend-bytes: -1}}", "", -1, -1},
		"in the file":    {noKeys + quota + "config: {space-reserve: 50}", "", 1800001, 900000},
		"off":            {noKeys + "config: {space-reserve: 50}\nserve: {flags: {space-reserve: 0}}", "0", 0, 0},
		"external etcd":  {external, "", 0, 0},
	} {
		r := render(t, want.values)
		reserve := ""
		for _, arg := range r.pods(t)["metaetcd-serve"].Containers[0].Args {
			if value, ok := strings.CutPrefix(arg, "--space-reserve="); ok {
				reserve = value
			}
		}
		require.Equal(t, want.reserve, reserve, name)

		type cluster struct {
			Flags map[string]int64 `json:"etcd-flags"`
		}
		var file struct {
			Coordinator cluster   `json:"coordinator"`
			Members     []cluster `json:"members"`
		}
		text := decode[corev1.ConfigMap](t, r["ConfigMap"])["metaetcd"].Data["metaetcd.yaml"]
		require.NoError(t, yaml.Unmarshal([]byte(text), &file), name)
		require.Equal(t, want.coordinator, file.Coordinator.Flags["quota-backend-bytes"], name)
		require.NotEmpty(t, file.Members, name)
		for _, m := range file.Members {
			require.Equal(t, want.member, m.Flags["quota-backend-bytes"], name)
		}
	}
}

func TestBadReserveIsRejected(t *testing.T) {
	tier.Set(t, tier.CI)
	for _, percent := range []string{"100", "-1", "10%"} {
		_, stderr, err := helm(t, noKeys+"serve: {flags: {space-reserve: "+percent+"}}", "template", "metaetcd")
		require.Error(t, err, percent)
		require.Contains(t, stderr, "space-reserve must be a whole number from 0 to 50")
	}
}
