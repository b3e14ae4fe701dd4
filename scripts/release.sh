#!/usr/bin/env bash
# Checks that main can be released, adds a commit in which the modules require each
# other at the new version, and tags that commit once for each published module:
#
#   scripts/release.sh v0.11.0
#   scripts/release.sh v0.11.0-rc.1
#
# If it fails, it leaves no commit and no tag. It pushes nothing, because Go's module
# proxies never forget a version: the release workflow pushes, after the tests.
set -euo pipefail
cd "$(dirname "$0")/.."

die() {
	echo "$*" >&2
	exit 1
}

# From v2 on, the modules would need other paths.
readonly version=${1-} number='(0|[1-9][0-9]*)'
[[ $version =~ ^v([01]\.$number\.$number)(-(alpha|beta|rc)\.$number)?$ ]] ||
	die "VERSION must be below v2, and look like v0.11.0 or v0.11.0-rc.1"
# The changelog calls both of those 0.11.
readonly release=${BASH_REMATCH[1]%.0}

[[ -z $(git status --porcelain) ]] || die "commit your changes first: a tag names a commit"
[[ $(git branch --show-current) == main ]] || die "HEAD is not on main"

heading=$(grep -m1 '^## ' CHANGELOG.md || true)
[[ $heading == "## $release" ]] || die "the first section of CHANGELOG.md must be \"## $release\", but is \"$heading\""
awk '/^## / { section++ } section == 1 && /^[^#]/ { found = 1 } END { exit !found }' CHANGELOG.md ||
	die "the section $release of CHANGELOG.md is empty"
[[ $(grep -cxF "$heading" CHANGELOG.md) == 1 ]] || die "CHANGELOG.md has an earlier release $release"

scripts/modules.sh check

modules=$(scripts/modules.sh list)
nested=()
for dir in $modules; do
	[[ $dir == . ]] || nested+=("$dir/$version")
done
existing=$(git tag --list "$version" "${version%-*}" "${nested[@]}")
[[ -z $existing ]] || die "already released: ${existing//$'\n'/ }"

# The working tree was clean, so the reset undoes only this script's changes.
before=$(git rev-parse HEAD)
trap 'git reset --quiet --hard "$before"' EXIT
scripts/modules.sh require "$version"
git commit --all --quiet --message "all: release $version" \
	--message "go get of one module selects the other modules at the same version."
printf 'create refs/tags/%s HEAD\n' "$version" "${nested[@]}" | git update-ref --stdin
trap - EXIT

echo "Tagged $(git rev-parse --short HEAD) as $version ${nested[*]}. Nothing has been pushed."
