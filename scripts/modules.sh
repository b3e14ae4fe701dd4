#!/usr/bin/env bash
# Maintains the requirements between the modules of this repository.
#
#   modules.sh tidy [-diff]  run go mod tidy in every module of go.work
#   modules.sh pin           move the pins to HEAD, in a new commit
#   modules.sh require TAG   set the pins to a tag that release.sh will create
#   modules.sh check         fail unless the pins of HEAD are current
#   modules.sh list          print the directories of the published modules
#
# Other modules ignore a module's replace directives, and go install rejects
# them. A published module therefore requires the others at a commit: its pins.
# In a checkout, go.work substitutes the directories for those commits.
set -euo pipefail
cd "$(dirname "$0")/.."

readonly repository=github.com/metaetcd/metaetcd
# Every other module of go.work is published.
readonly unpublished='^(tests|examples)(/|$)'

export GOWORK=off
temp=$(mktemp -d)
trap 'rm -rf "$temp"' EXIT

die() {
	echo "$*" >&2
	exit 1
}

# Modules are named by their directories, and the library by ".".
path_of() { echo "$repository/$1" | sed 's|/\.$||'; }

workspace() { go work edit -json go.work | sed -n 's|.*"DiskPath": "\(.*\)".*|\1|p' | sed 's|^\./||'; }

# modules_below DIR prints the committed modules in DIR, in go.work or not.
modules_below() { git ls-files ":(glob)$1/**/go.mod" | sed 's|/\{0,1\}go\.mod$||; s|^$|.|'; }

# pins DIR prints "DIR VERSION" for each module of the repository that DIR
# requires.
pins() {
	awk -v root="$repository" '
		$1 == "require" { $1 = ""; $0 = $0 }
		!/=>/ && index($1 "/", root "/") == 1 { print ($1 == root ? "." : substr($1, length(root) + 2)), $2 }' "$1/go.mod"
}

# pin_of DIR DEP prints the version of DEP that DIR requires, if any.
pin_of() { pins "$1" | awk -v dep="$2" '$1 == dep { print $2 }'; }

# published prints the published modules, each after those that it requires.
published() {
	local dir dep
	for dir in $(workspace | grep -Ev "$unpublished"); do
		echo "$dir $dir"
		for dep in $(pins "$dir" | cut -d' ' -f1); do
			[[ ! $dep =~ $unpublished ]] || die "$dir is published, so it cannot require $dep"
			echo "$dep $dir"
		done
	done >"$temp/edges"
	tsort "$temp/edges" || die "published modules cannot require each other in a cycle"
}

# pinned prints the modules that a published module requires, in the same order.
pinned() {
	local dep dir
	for dep in $published; do
		[[ -z $(for dir in $published; do pin_of "$dir" "$dep"; done) ]] || echo "$dep"
	done
}

own_sums() { grep -E "^${repository}[ /]" "$@" || [[ $? == 1 ]]; }

# write_sums DIR adds standard input to DIR/go.sum, which it sorts by module as
# the go command does. The lines of one module keep their order.
write_sums() {
	LC_ALL=C sort -s -k1,1 -o "$1/go.sum" "$1/go.sum" -
	[[ -s $1/go.sum ]] || rm "$1/go.sum"
}

# tidy DIR [-diff] tidies against the working tree rather than the pins, which
# may lack a new package or not be pushed yet. It works on copies of go.mod and
# go.sum that replace the pins with directories.
tidy() {
	local dir=$1 dep replace=() restore=()
	shift
	for dep in $published; do
		if [[ $dep != "$dir" ]] && ! grep -qF "$(path_of "$dep") => " "$dir/go.mod"; then
			replace+=("-replace=$(path_of "$dep")=$PWD/$dep")
			restore+=("-dropreplace=$(path_of "$dep")")
		fi
	done
	if [[ $dir =~ $unpublished || ${#replace[@]} == 0 ]]; then
		go -C "$dir" mod tidy "$@"
		return
	fi
	cp "$dir/go.mod" "$temp/go.mod"
	: >"$temp/go.sum"
	[[ ! -e $dir/go.sum ]] || cp "$dir/go.sum" "$temp/go.sum"
	own_sums "$temp/go.sum" >"$temp/own"
	own_sums -v "$temp/go.sum" >"$temp/others"
	mv "$temp/others" "$temp/go.sum"
	go mod edit "${replace[@]}" "$temp/go.mod"
	go -C "$dir" mod tidy -modfile="$temp/go.mod" "$@"
	[[ $# == 0 ]] || return 0
	go mod edit "${restore[@]}" "$temp/go.mod"
	cp "$temp/go.mod" "$temp/go.sum" "$dir"
	write_sums "$dir" <"$temp/own"
}

tidy_all() {
	local dir
	for dir in $published $(workspace | grep -E "$unpublished"); do
		echo "== tidy $dir"
		tidy "$dir" "$@"
	done
}

# code DIR prints the pathspecs of what a program that imports DIR compiles.
code() {
	local nested
	echo ":(glob)$1/go.mod" ":(glob)$1/**/*.go" ":(glob,exclude)**/*_test.go" ":(glob,exclude)**/testdata/**"
	for nested in $(modules_below "$1"); do
		[[ $nested == "$1" ]] || echo ":(exclude)$nested/"
	done
	GOWORK='' go list -e -f "{{range .EmbedFiles}}{{\$.ImportPath}}/{{.}} {{end}}" "./$1/..." | sed "s|$repository/||g"
}

# commit_of DIR VERSION prints git's name for a version of a module.
commit_of() {
	local tag=$1/$2
	if [[ $2 =~ [0-9]{14}-([0-9a-f]{12})$ ]]; then
		echo "${BASH_REMATCH[1]}"
	else
		echo "refs/tags/${tag#./}"
	fi
}

# differs ARGS... reports whether git diff finds more than changed pins.
differs() {
	[[ -n $(git diff --no-ext-diff -I"^(require)?[[:space:]]+${repository}[^ ]* v" "$@") ]]
}

# stale DIR VERSION prints why that version cannot stand for DIR at HEAD, or
# nothing if it can. DIR's own pins may differ; see pin.
stale() {
	local dir=$1 commit specs
	commit=$(commit_of "$dir" "$2")
	read -ra specs <<<"$(code "$dir" | tr '\n' ' ')"
	if ! git merge-base --is-ancestor "$commit" HEAD 2>/dev/null; then
		echo "which is not an ancestor of HEAD"
	elif differs "$commit" HEAD -- "${specs[@]}"; then
		echo "whose code differs from HEAD's"
	fi
}

# faults DIR prints what is wrong with the published modules' pins of DIR.
faults() {
	local dep=$1 path dir version why
	path=$(path_of "$dep")
	for dir in $published; do
		version=$(pin_of "$dir" "$dep")
		[[ -n $version ]] || continue
		why=$(stale "$dep" "$version")
		if grep -qF "$path => " "$dir/go.mod"; then
			echo "$dir/go.mod replaces $path"
		elif [[ -n $why ]]; then
			echo "$dir/go.mod requires $path $version, $why"
		elif ! grep -qsF "$path $version h1:" "$dir/go.sum"; then
			echo "$dir/go.sum lacks $path $version"
		fi
	done
}

check() {
	local dir found
	[[ $(git rev-parse --is-shallow-repository) == false ]] || die "the pins need the git history: run git fetch --unshallow"
	found=$(for dir in $published; do faults "$dir"; done)
	[[ -z $found ]] || die "$found"$'\n'"run make pin"
	for dir in $published; do
		if grep -qE '^(replace|exclude)[[:space:]]' "$dir/go.mod"; then
			die "$dir is published, so its go.mod cannot have replace or exclude directives"
		fi
	done
}

# download DIR SOURCE REVISION makes field describe that revision of the module. It
# reads the local repository SOURCE instead of the public one, through a temporary
# module cache, because the revision may never be pushed.
download() {
	GOMODCACHE=$temp/cache GOFLAGS=-modcacherw GOPRIVATE=$repository GONOPROXY=$repository GONOSUMDB=$repository \
		GIT_CONFIG_COUNT=1 GIT_CONFIG_KEY_0="url.file://$2.insteadOf" GIT_CONFIG_VALUE_0="https://$repository" \
		go -C "$temp" mod download -json "$(path_of "$1")@$3" >"$temp/download.json" ||
		die "cannot download $(path_of "$1") from this repository: $(field Error)"
}

field() { sed -n "s|^[[:space:]]*\"$1\": \"\(.*\)\".*|\1|p" "$temp/download.json"; }

# set_version DIR VERSION makes every module require DIR at VERSION. Unpublished modules
# keep their replace directives, but the go command demands the same version of them.
set_version() {
	local dep=$1 version=$2 path dir old
	path=$(path_of "$dep")
	for dir in $(modules_below .); do
		old=$(pin_of "$dir" "$dep")
		[[ -n $old ]] || continue
		go mod edit -require="$path@$version" "$dir/go.mod"
		grep -qxF "$dir" <<<"$published" || continue
		go mod edit -dropreplace="$path" "$dir/go.mod"
		# The go command reads the go.mod of a required version even if the
		# workspace has the module. Without this line it would download it.
		go work edit -dropreplace="$path@$old" -replace="$path@$version=./${dep#.}" go.work
	done
}

# set_sums DIR writes the checksums of the last download, which was of DIR, to the
# published modules that require DIR.
set_sums() {
	local dep=$1 path dir version
	path=$(path_of "$dep")
	version=$(field Version)
	for dir in $published; do
		[[ -n $(pin_of "$dir" "$dep") ]] || continue
		touch "$dir/go.sum"
		awk -v path="$path" '$1 != path' "$dir/go.sum" >"$temp/others"
		cp "$temp/others" "$dir/go.sum"
		printf '%s\n' "$path $version $(field Sum)" "$path $version/go.mod $(field GoModSum)" | write_sums "$dir"
		git add "$dir/go.sum"
	done
}

# move DIR makes every module require DIR at HEAD.
move() {
	download "$1" "$PWD" "$(git rev-parse HEAD)"
	set_version "$1" "$(field Version)"
	set_sums "$1"
}

commit() {
	git diff --quiet HEAD || git commit --all --quiet --message "all: update the pins between modules" \
		--message "go install and go get build a published module against the commits that it requires."
}

# requirable DIR reports whether other modules can require DIR at HEAD: only the
# pins of its go.mod are about to change, and the old ones name earlier commits of
# this history. Users can then fetch those, and their versions are the lower ones.
requirable() {
	local dep version commit
	! differs HEAD -- "$1/go.mod" || return 1
	git show "HEAD:./$1/go.mod" >"$temp/go.mod"
	while read -r dep version; do
		commit=$(commit_of "$dep" "$version")
		git merge-base --is-ancestor "$commit" HEAD 2>/dev/null || return 1
		(($(git log -1 --format=%ct "$commit") < $(git log -1 --format=%ct HEAD))) || return 1
	done < <(pins "$temp")
}

# pin makes one commit, in which the stale pins name its parent. There, a module
# such as metaetcdtest still has its previous pin of the library. That is harmless:
# whoever requires it also requires the library, and Go selects the higher version.
# A module that is not requirable, as after rewritten history, takes a commit first.
pin() {
	local dir before
	[[ -z $(git status --porcelain) ]] || die "commit your changes first: a pin names a commit"
	before=$(git rev-parse HEAD)
	for dir in $published; do tidy "$dir"; done
	for dir in $(pinned); do
		requirable "$dir" || commit
		[[ -z $(faults "$dir") ]] || move "$dir"
	done
	commit
	check
	git --no-pager log --oneline "$before..HEAD"
}

# require VERSION edits the working tree so that its modules require each other at
# VERSION. The pins become valid once that tree is committed and tagged.
#
# A commit can hold the checksums of its own modules, because a module's checksum
# leaves out the modules nested in it. The versions are set first, since go.work is
# a file of the library. Then the library's checksum goes to metaetcdtest/go.sum,
# which completes metaetcdtest, whose checksum goes to kube/go.sum.
require() {
	local version=$1 dir snapshot
	for dir in $(pinned); do set_version "$dir" "$version"; done
	# The go command computes a checksum only for a tag that exists, so a clone gets one.
	git clone --quiet --bare --shared . "$temp/clone"
	for dir in $(pinned); do
		snapshot=$(git stash create) # a commit of the working tree, on no branch
		git --git-dir="$temp/clone" update-ref "$(commit_of "$dir" "$version")" "$snapshot"
		download "$dir" "$temp/clone" "$version"
		set_sums "$dir"
	done
}

published=$(published)
case $* in
tidy) tidy_all ;;
"tidy -diff") tidy_all -diff ;;
pin) pin ;;
"require v"*) require "$2" ;;
check) check ;;
list) echo "$published" ;;
*) die "usage: $0 tidy [-diff] | pin | require TAG | check | list" ;;
esac
