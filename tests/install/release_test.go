package install

import (
	"path/filepath"
	"regexp"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/metaetcd/metaetcd/internal/testutil/tier"
)

func TestReleaseChecksBeforeItTags(t *testing.T) {
	tier.Set(t, tier.CI)
	m := newModel(t)
	t.Parallel()
	refuses := func(version, message string) {
		t.Helper()
		before := m.run("git", "tag")
		m.fails(message, "scripts/release.sh", version)
		require.Equal(t, before, m.run("git", "tag"))
	}
	for _, version := range []string{"", "0.2.0", "v0.2", "v0.02.0", "v2.0.0", "v0.2.0+build", "v0.2.0-rc.01"} {
		refuses(version, "VERSION must")
	}
	m.write("CHANGELOG.md", "## Unreleased\n* Later.\n## 0.2\n* News.\n")
	refuses("v0.2.0", "commit your changes first")
	m.commit()
	refuses("v0.2.0", `must be "## 0.2", but is "## Unreleased"`)
	m.write("CHANGELOG.md", "## 0.2\n\n### Added\n\n## 0.1\n* Earlier.\n")
	m.commit()
	refuses("v0.2.0", "is empty")
	m.write("CHANGELOG.md", "## 0.2\n* News.\n")
	m.commit()
	refuses("v0.2.1", `must be "## 0.2.1"`)
	refuses("v0.2.0", "run make pin")

	m.run("git", "switch", "--quiet", "--create", "topic")
	m.pin("2")
	refuses("v0.2.0", "not on main")
	m.run("git", "branch", "--force", "main")
	m.run("git", "tag", "metaetcdtest/v0.2.0-rc.1", "HEAD~")
	refuses("v0.2.0-rc.1", "already released: metaetcdtest/v0.2.0-rc.1")

	m.run("scripts/release.sh", "v0.2.0")
	require.Equal(t, "cmd/metaetcd/v0.2.0\nmetaetcdtest/v0.2.0\nv0.2.0", m.run("git", "tag", "--points-at=HEAD"))
	refuses("v0.2.0-rc.2", "already released: v0.2.0")

	// The next pins sort above the release, or a user who has that would keep it.
	m.write("text", "second")
	m.commit()
	m.pin("1")
	require.Contains(t, m.read("metaetcdtest/go.mod"), repository+" v0.2.1-0.")
}

// TestRelease makes a release in a copy of the repository, and uses each module of it.
func TestRelease(t *testing.T) {
	tier.Set(t, tier.Install)
	const version = "v1.999.0-rc.1"
	here := checkout(t)
	t.Parallel()
	merged := published(here)
	merged.write("CHANGELOG.md", "## 1.999\n\n* News.\n")
	merged.run("git", "commit", "--quiet", "--all", "--message=release")
	merged.run("make", "release", "VERSION="+version)
	require.ElementsMatch(t, []string{version, "cmd/metaetcd/" + version, "kube/" + version, "metaetcdtest/" + version},
		strings.Fields(merged.run("git", "tag", "--points-at=HEAD")))
	require.Equal(t, version, merged.run("scripts/version.sh"))

	bin := t.TempDir()
	user := withPrivateModuleCache(shell{t: t, dir: t.TempDir()}).from(merged.dir).with("GOBIN=" + bin)
	user.run("go", "install", "-ldflags=-s -w", repository+"/cmd/metaetcd@"+version)
	requireWorks(t, filepath.Join(bin, "metaetcd"), regexp.QuoteMeta(version))

	user.run("go", "mod", "init", "example.com/user")
	for _, module := range []string{repository, repository + "/metaetcdtest", repository + "/kube"} {
		user.run("go", "get", module+"@"+version)
		require.Equal(t, module+" "+version, user.run("go", "list", "-m", module))
	}
	user.run("go", "build", repository+"/kube")
	user.write("user_test.go", userTest)
	require.Contains(t, user.run("go", "test", "-count=1", "-vet=off", "-v", "."), "--- PASS: TestPut")
}
