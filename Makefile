# The demo and the quick tests need only Go. CONTRIBUTING.md says
# what the other tests need. The images need docker, and some benchmarks root.

# The modules of go.work.
PACKAGES = $(shell go list -m -f '{{.Dir}}/...')

# cmd/kube-apiserver is not in go.work: its replacements would apply to every
# module, and its first build takes minutes.
IN_KUBE_APISERVER := cd cmd/kube-apiserver && GOWORK=off

GOLANGCI_LINT := go run github.com/golangci/golangci-lint/v2/cmd/golangci-lint@v2.16.0

# The runner finds the tests, and docs/maturity.md says what each part checks.
# RUN chooses among them by directory and name, and ARGS are the runner's flags.
RUNNER = go run ./tests/run $(if $(RUN),-run '$(value RUN)') $(ARGS)
LIBRARY := github.com/metaetcd/metaetcd,github.com/metaetcd/metaetcd/internal/...

# Collecting garbage less often saves the tools and the tests a fifth of their time.
test test-all test-race test-integration test-releases nightly weekly vet: export GOGC ?= 400

.PHONY: help
help: ## list the usual targets; with ALL=1, every one
	@awk -F ':.* ###? ' '/^[a-z0-9-]+:.* ##$(if $(ALL),+) /{printf "  %-22s %s\n", $$1, $$2}' $(MAKEFILE_LIST)

.PHONY: demo
demo: ## a ten-second tour: a coordinator and three members in one process
	@cd examples && go run ./quickstart

.PHONY: test
test: ## the quick tier: unit and model tests, and short runs on real etcd servers
	@$(RUNNER) quick

.PHONY: test-all
test-all: ## the rest of CI's tests: test-integration, and the most concurrent packages of test-race
	@$(RUNNER) ci ci-race

.PHONY: test-integration
test-integration: ## the tests that name CI as their tier (RUN='integration TestBank')
	@$(RUNNER) ci

.PHONY: test-race
test-race: ## the quick tests of the library and the server, with the race detector
	@$(RUNNER) race

.PHONY: test-releases
test-releases: RUN = ^tests/releases
test-releases: ## the data of every release; API, flags, metrics and examples of the last (needs the git history)
	@$(RUNNER) ci releases

JOURNAL = -journal bin/journal.json $(if $(RESUME),-resume)

.PHONY: nightly
nightly: ## the parts of each night, or any others (PART=nodes RUN=Clone)
	@$(RUNNER) $(JOURNAL) $(or $(PART),nightly)

.PHONY: weekly
weekly: ## every test that CI does not run (RESUME=1 skips the parts that have passed)
	@$(RUNNER) $(JOURNAL) $(or $(PART),weekly)

.PHONY: bin/metaetcd
bin/metaetcd:
	go build -o $@ ./cmd/metaetcd

.PHONY: debian-base debian-tools
debian-base debian-tools: debian-%:
	@scripts/debian.sh $* >/dev/null

.PHONY: client-tools
client-tools: debian-tools
	@scripts/npm.sh

.PHONY: kube-binaries
kube-binaries: bin/metaetcd kube-apiserver ### the programs in bin/ that tests of control planes start
	go build -o bin/etcd go.etcd.io/etcd/server/v3

.PHONY: kube-conformance-binaries
kube-conformance-binaries: kube-binaries ### also bin/conformance: Kubernetes' conformance tests and controllers
	@scripts/conformance.sh bin/conformance

.PHONY: kube-apiserver
kube-apiserver: ## bin/kube-apiserver: Kubernetes' API server with --metaetcd-config
	@cmd/kube-apiserver/build.sh bin/kube-apiserver

# The names of the images are those in deploy/kubeadm.
DOCKER ?= docker

.PHONY: image
image: ## the image localhost/metaetcd, tagged with the version and as latest (DOCKER=podman)
	version=$(or $(VERSION),$$(scripts/version.sh)) && \
		$(DOCKER) build --build-arg VERSION="$$version" --tag "localhost/metaetcd:$$(echo "$$version" | tr + _)" --tag localhost/metaetcd .

.PHONY: image-kube-apiserver
image-kube-apiserver: ### the image localhost/metaetcd-kube-apiserver, tagged with Kubernetes' version
	$(DOCKER) build --file cmd/kube-apiserver/Dockerfile \
		--tag "localhost/metaetcd-kube-apiserver:$$($(IN_KUBE_APISERVER) go list -m -f '{{.Version}}' k8s.io/kubernetes)" .

# KUBE_BIN is the directory of Kubernetes' own binaries; by default they are in
# PATH. The check comes before the build of the linked server, which is long.
STOCK_DIR = $(if $(KUBE_BIN),$(abspath $(KUBE_BIN))/)
need-stock = for name in $(1); do command -v "$(STOCK_DIR)$$name" >/dev/null || { \
	echo "$$name is not in $(or $(KUBE_BIN),PATH). Install Kubernetes' binaries, and name their directory:"; \
	echo "  micromamba create -p DIR -c conda-forge kubernetes-{server,node,client,helm}"; \
	echo "  make $@ KUBE_BIN=DIR/bin"; exit 1; } >&2; done
KUBE_FLAGS = -metaetcd "$(CURDIR)/bin/metaetcd" -linked "$(CURDIR)/bin/kube-apiserver" -kube-bin "$(STOCK_DIR)"

.PHONY: vet
vet: ### type-check all modules with go vet
	go vet $(PACKAGES)
	$(IN_KUBE_APISERVER) go vet ./...

.PHONY: lint
lint: ## run the linters of .golangci.yml, and check that go.mod files are tidy
	@scripts/modules.sh tidy -diff
	$(GOLANGCI_LINT) run --allow-parallel-runners $(PACKAGES)
	$(IN_KUBE_APISERVER) go mod tidy -diff
	$(IN_KUBE_APISERVER) $(GOLANGCI_LINT) run --allow-parallel-runners ./...

.PHONY: tidy
tidy: ## go mod tidy in all modules, against the working tree
	@scripts/modules.sh tidy
	@$(IN_KUBE_APISERVER) go mod tidy

.PHONY: pin
pin: ## for maintainers: make the published modules require each other at HEAD
	@scripts/modules.sh pin

.PHONY: release
release: ### for the release workflow: commit the pins of a version, and tag each module (VERSION=v0.11.0)
	@scripts/release.sh "$$VERSION"

.PHONY: dist
dist: ## archives, Debian packages, the Helm chart and checksums in dist/ (PLATFORMS=linux/amd64 VERSION=v0.1.0)
	@scripts/dist.sh

.PHONY: fmt
fmt: ## format the code
	@$(GOLANGCI_LINT) fmt $(PACKAGES)
	@$(IN_KUBE_APISERVER) $(GOLANGCI_LINT) fmt ./...

.PHONY: flags
flags: ## rewrite docs/reference from the commands and the file's parser
	@cd cmd/metaetcd && go test -vet=off -count=1 -run '^TestFlagReference$$' . -rewrite

.PHONY: cover
cover: ### statement coverage of the library
	@set -e; dir=$$(mktemp -d); trap 'rm -rf "$$dir"' EXIT; for m in . tests; do \
		(cd $$m && go test -vet=off -count=1 -timeout 30m -coverpkg=$(LIBRARY) ./... -args -test.gocoverdir="$$dir"); \
	done; go tool covdata percent -i="$$dir"; \
	go tool covdata textfmt -i="$$dir" -o coverage.out; go tool cover -func=coverage.out | tail -n 1

.PHONY: sim
sim: ## simulate the protocol (SIM='-n 20000 -x 30 -f xNote' removes a rule)
	@cd tests/sim && go run . $(or $(SIM),-n 2000 -x 30 -maxloss 2)
	@$(if $(SIM),,cd tests/sim && go run ./reshard)

# tests/bench/README.md describes the benchmarks. Those in tests/bench need no
# target of their own; bench-NAME and NAME's variable, as in FLEET=-help, work too.
BENCHMARKS := advice away backup capacity fleet migrate neighbour overload processes requests reshard resume scale serve tuning
NAMES := $(BENCHMARKS) before kube kubernetes
# Some systems have NAME in the environment.
NAMED := $(if $(filter command line,$(origin NAME)),$(NAME))

.PHONY: bench
bench: ## a meta cluster against one etcd, or another benchmark (NAME=fleet BENCH=-help)
	@$(if $(filter-out $(NAMES),$(NAMED)),$(error NAME must be one of: $(NAMES)))
	@$(if $(NAMED),$(MAKE) --no-print-directory bench-$(NAMED),cd tests && go run ./bench $(BENCH))

.PHONY: $(BENCHMARKS:%=bench-%)
$(BENCHMARKS:%=bench-%): bench-%:
	@cd tests && go run ./bench/$* $(BENCH) $($(shell echo $* | tr a-z A-Z))

.PHONY: bench-before
bench-before: ### another commit against this one, in turns (BEFORE=HEAD~10 BENCH='-run put')
	@set -e; dir=$$(mktemp -d); trap 'git worktree remove --force "$$dir/tree"; rm -rf "$$dir"' EXIT; \
	git worktree add --quiet --detach "$$dir/tree" $(or $(BEFORE),HEAD~1); \
	(cd "$$dir/tree/tests" && go build -o "$$dir/before" ./bench); (cd tests && go build -o "$$dir/after" ./bench); \
	for round in 1 2 3; do for at in before after; do \
		echo "== $$at"; "$$dir/$$at" -side meta $(BENCH); \
	done; done

.PHONY: bench-kubernetes
bench-kubernetes: ### an API server's storage layer (BENCH=-help)
	@cd tests/kubernetes && go run ./bench $(BENCH)

.PHONY: bench-kube
bench-kube: ### three kube-apiservers on one etcd, overrides and four members (needs root; BENCH=-help)
	@$(if $(filter -stock,$(BENCH)),$(call need-stock,kube-apiserver),$(MAKE) --no-print-directory kube-apiserver)
	@go build -o bin/metaetcd ./cmd/metaetcd
	@go run ./tests/kubernetes/controlplane/bench $(KUBE_FLAGS) $(BENCH)
