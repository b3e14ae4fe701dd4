package connect

import (
	"os"
	"testing"

	"github.com/spf13/pflag"
	"github.com/stretchr/testify/require"

	"github.com/metaetcd/metaetcd"
	"github.com/metaetcd/metaetcd/internal/cluster/configfile"
	"github.com/metaetcd/metaetcd/metaetcdtest"
)

func TestMemberFlagForms(t *testing.T) {
	for _, given := range []memberList{
		{"ash=a:1,b:2", "birch=c:3"},
		{"ash=a:1,b:2 birch=c:3"},
		{"ash=a:1, b:2, birch=c:3"},
		{" ash = a:1 , b:2,\n birch= c:3 "},
	} {
		members, err := given.parse()
		require.NoError(t, err, given)
		require.Equal(t, []configfile.Member{
			{Name: "ash", Endpoints: []string{"a:1", "b:2"}},
			{Name: "birch", Endpoints: []string{"c:3"}},
		}, members, given)
	}
}

func TestSourceIsAFileOrAnEtcd(t *testing.T) {
	t.Chdir(t.TempDir())
	t.Setenv("HOME", "/home/me")
	require.NoError(t, os.WriteFile("backup-12:30", nil, 0o600))
	for from, file := range map[string]string{
		"old:2379": "", "a:1, b:2": "", "[::1]:2379": "", "http://old:2379": "", "unix:old.sock": "",
		"backup.db": "backup.db", "backup-12:30": "backup-12:30", "dir/none:1": "dir/none:1", "a, b.db": "a, b.db", "~/b.db": "/home/me/b.db",
	} {
		s := &Source{from: []string{from}}
		require.Equal(t, file, s.File(), from)
		require.NoError(t, s.Check(), from)
	}
}

func TestCertificatesServeAnySource(t *testing.T) {
	ca := metaetcdtest.Plain(t, metaetcdtest.WithSecurity(), metaetcdtest.WithUnsafeNoFsync()).Certificate("root").TrustedCAFile
	check := func(from, prefixed string) error {
		s := &Source{from: []string{from}, prefixFlags: []string{"/events/=" + prefixed}}
		s.cluster.CACert = ca
		return s.Check()
	}
	require.NoError(t, check("http://main:2379", "https://events:2379"))
	require.NoError(t, check("https://main:2379", "http://events:2379"))
	require.ErrorContains(t, check("http://main:2379", "http://events:2379"), "no source's URL begins with https://")
}

func TestNameTheRest(t *testing.T) {
	for _, c := range []struct{ read, recorded, want []string }{
		{[]string{"", ""}, nil, []string{"member-1", "member-2"}},
		{[]string{"birch", ""}, []string{"ash", "birch"}, []string{"birch", "ash"}},
		// an interrupted creation
		{[]string{"member-1", "", ""}, []string{"member-1", "member-3", "member-2"}, []string{"member-1", "member-2", "member-3"}},
		// one too many
		{[]string{"member-2", "", "member-1"}, []string{"member-1", "member-2"}, []string{"member-2", "member-3", "member-1"}},
	} {
		var members []metaetcd.Member
		for _, name := range c.read {
			members = append(members, metaetcd.Member{Name: name})
		}
		nameTheRest(members, c.recorded)
		for i, m := range members {
			require.Equal(t, c.want[i], m.Name, c)
		}
	}
}

// Flags override the serve section, which overrides the top level of the file.
func TestPrecedenceAndCleanForms(t *testing.T) {
	dir := t.TempDir()
	t.Setenv("HOME", dir)
	require.NoError(t, os.WriteFile(dir+"/f.yaml", []byte(`
cache-entries: 1
log-bytes: 1
max-txn-ops: 1
serve: {log-bytes: 2, max-txn-ops: 2, cert-file: pki/cert, urls: 'a, b'}
`), 0o600))
	fs := pflag.NewFlagSet("", pflag.ContinueOnError)
	flags := AddFlags(fs)
	flags.AddServingFlags()
	cert, trusted := fs.String("cert-file", "", "`file`"), fs.String("trusted-ca-file", "", "`file`")
	urls, more := fs.StringSlice("urls", nil, ""), fs.StringSlice("more", nil, "")
	require.NoError(t, fs.Parse([]string{"--config=~/f.yaml", "--max-txn-ops=3", "--canary", "--more=c, d", "--ca-cert=~/ca", "--client-cert=c", "--client-cert-key=k"}))
	require.NoError(t, Clean(fs))
	require.NoError(t, flags.ServeSection())
	require.NoError(t, flags.TrustCACert())

	file, err := flags.File()
	require.NoError(t, err)
	cfg, err := file.Settings()
	require.NoError(t, err)
	require.Equal(t, []int{1, 2, 3}, []int{cfg.CacheEntries, int(cfg.LogBytes), cfg.MaxTxnOps})
	require.True(t, cfg.Canary)
	require.Equal(t, []string{"a", "b", "c", "d"}, append(*urls, *more...))
	require.Equal(t, dir+"/pki/cert", *cert)
	require.Equal(t, configfile.Credentials{CACert: dir + "/ca", Cert: "c", Key: "k"}, flags.credentials)
	require.Equal(t, dir+"/ca", *trusted, "--ca-cert verifies clients too")
}
