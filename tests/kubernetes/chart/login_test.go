package chart

import (
	"testing"

	"github.com/stretchr/testify/require"
	corev1 "k8s.io/api/core/v1"

	"github.com/metaetcd/metaetcd/internal/testutil/tier"
)

func TestPasswordsStayInSecrets(t *testing.T) {
	tier.Set(t, tier.CI)
	const source = "import: {from: 'https://old:2379', flags: "
	for values, want := range map[string]string{
		"serve: {flags: {user: 'root:hunter2'}}":                 "login.secret",
		"backup: {enabled: true, flags: {user: 'root:hunter2'}}": "login.secret",
		source + "{user: 'root:hunter2'}}":                       "login.secret",
		"config: {user: 'root:hunter2'}":                         "user",
		"login: {user: 'root:hunter2', secret: etcd}":            "without a colon",
		"login: {user: root}":                                    "the Secret",
		"login: {user: root, secret: etcd}":                      "only external",
	} {
		_, errs, err := helm(t, noKeys+values, "template", "metaetcd")
		require.Error(t, err, values)
		require.Contains(t, errs, want, values)
		require.NotContains(t, errs, "hunter2", values)
	}

	r := render(t, external+"\nlogin: {user: metaetcd, secret: etcd}")
	files := decode[corev1.ConfigMap](t, r["ConfigMap"])["metaetcd"].Data
	for _, name := range []string{"metaetcd.yaml", "next.yaml"} {
		require.Contains(t, files[name], "\nuser: metaetcd")
		require.Contains(t, files[name], "\npassword-file: /pki/login/password\n")
	}
	for _, name := range []string{"metaetcd-serve", "metaetcd-backup"} {
		require.Equal(t, "etcd", secretAt(t, r.pods(t)[name], "/pki/login"), name)
	}
}
