#!/usr/bin/env bash
# Prints the version of the checkout: the tag of a release, or else the last
# release with the time and hash of the commit, so that newer packages sort
# higher.
set -euo pipefail
cd "$(dirname "$0")/.."

if [[ ! -e .git ]]; then
	echo "a source archive has no version: give one, as in make dist VERSION=v0.1.0" >&2
	exit 1
fi
dirty=
git diff --quiet HEAD || dirty=.dirty
if [[ -z $dirty ]] && git describe --tags --match 'v[0-9]*' --exact-match 2>/dev/null; then
	exit
fi
release=$(git describe --tags --match 'v[0-9]*' --abbrev=0 2>/dev/null || echo v0.0.0)
echo "$release+$(TZ=UTC git log -1 --no-show-signature --abbrev=12 --date=format-local:%Y%m%d%H%M%S --format=%cd.%h)$dirty"
