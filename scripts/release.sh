#!/usr/bin/env bash
# Checks that HEAD can be released, and tags it once for each published module:
#
#   scripts/release.sh v0.8.0
#   scripts/release.sh v0.8.0-rc.1
#
# It creates all tags or none. It pushes nothing, because Go's module proxies
# never forget a version.
set -euo pipefail
cd "$(dirname "$0")/.."

die() {
	echo "$*" >&2
	exit 1
}

# From v2 on, the modules would need other paths.
readonly version=${1-} number='(0|[1-9][0-9]*)'
[[ $version =~ ^v([01]\.$number\.$number)(-(alpha|beta|rc)\.$number)?$ ]] ||
	die "VERSION must be below v2, and look like v0.8.0 or v0.8.0-rc.1"
# The changelog calls both of those 0.8.
readonly release=${BASH_REMATCH[1]%.0}

[[ -z $(git status --porcelain) ]] || die "commit your changes first: a tag names a commit"
git merge-base --is-ancestor HEAD refs/heads/main || die "HEAD is not on main"

heading=$(grep -m1 '^## ' CHANGELOG.md || true)
[[ $heading == "## $release" ]] || die "the first section of CHANGELOG.md must be \"## $release\", but is \"$heading\""
awk '/^## / { section++ } section == 1 && /^[^#]/ { found = 1 } END { exit !found }' CHANGELOG.md ||
	die "the section $release of CHANGELOG.md is empty"

scripts/modules.sh check

modules=$(scripts/modules.sh list)
nested=()
for dir in $modules; do
	[[ $dir == . ]] || nested+=("$dir/$version")
done
existing=$(git tag --list "$version" "${version%-*}" "${nested[@]}")
[[ -z $existing ]] || die "already released: ${existing//$'\n'/ }"
printf 'create refs/tags/%s HEAD\n' "$version" "${nested[@]}" | git update-ref --stdin

# GitHub starts no workflow for a push of more than three tags.
echo "Tagged $(git rev-parse --short HEAD). To publish it:"
echo "  git push --atomic origin ${nested[*]}"
echo "  git push origin $version"
