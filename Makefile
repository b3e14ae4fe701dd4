# The demo and the quick tests need only Go. CONTRIBUTING.md says
# what the other tests need. The images need docker, and some benchmarks root.

# The modules of go.work.
PACKAGES = $(shell go list -m -f '{{.Dir}}/...')

# cmd/kube-apiserver is not in go.work: its replacements would apply to every
# module, and its first build takes minutes.
IN_KUBE_APISERVER := cd cmd/kube-apiserver && GOWORK=off

GOLANGCI_LINT := go run github.com/golangci/golangci-lint/v2/cmd/golangci-lint@v2.16.0

LIBRARY := github.com/metaetcd/metaetcd,github.com/metaetcd/metaetcd/internal/...

# CONTRIBUTING.md describes the three switches. ARGS are further flags of go test.
# Tests on real servers mostly wait, so four packages run at once even on two cores.
# make vet runs go vet, and collecting garbage less often saves a fifth of the time.
GO_TEST = GOGC=400 go test -vet=off -count=1 -p=4 -timeout=4h $(ARGS)
LONG := METAETCD_LONG=1
E2E := -tags=e2e -p=1 -v
# With several processors, timers in testing/synctest can crash the race detector
# (golang/go#78156). It finds races with one too. It also makes sync.Pool drop items,
# so package regexp exceeds one test's memory limit.
RACE := -race -cpu=1 -skip='^(Example|TestFilesBeyondALimitAreRefusedInBoundedMemory$$)'

.PHONY: help
help: ## list the usual targets; with ALL=1, every one
	@awk -F ':.* ###? ' '/^[a-z0-9-]+:.* ##$(if $(ALL),+) /{printf "  %-22s %s\n", $$1, $$2}' $(MAKEFILE_LIST)

.PHONY: demo
demo: ## a ten-second tour: a coordinator and three members in one process
	@cd examples && go run ./quickstart

.PHONY: test
test: ## the quick tests: unit and model tests, and short runs on real etcd servers
	METAETCDTEST_SMALL_WAL=1 $(GO_TEST) -short $(QUICK)

# The packages that have quick tests. Linking the others would take seconds for each, and
# would build Kubernetes. The slowest come first, so that they do not end up running alone.
QUICK := ./metaetcdtest/... ./internal/etcd/wire ./internal/engine . ./cmd/metaetcd/... \
	./examples/controller ./examples/election ./examples/guide ./examples/quickstart \
	./tests/internal/load ./tests/internal/rig ./tests/internal/saturation ./tests/internal/workload \
	./tests/api/conformance ./tests/e2e/nodes ./tests/faultseeds ./tests/sim/... ./internal/...

# The tests of the tier CI, and their packages. Selecting them saves repeating the quick tests.
FIND_CI := git grep --untracked -w -F -e tier.CI
CI_PACKAGES = $(sort $(addprefix ./,$(dir $(shell $(FIND_CI) -l -- '*_test.go'))))
CI_TESTS = $(shell $(FIND_CI) -h --show-function -- '*_test.go' | grep -o '^func Test[[:alnum:]_]*' | cut -c6- | paste -s -d '|' -)
MOST_CONCURRENT := $(addprefix ./internal/,clock kv/commit kv/crosstxn log/feed log/watch syncutil)

.PHONY: test-all
test-all: ## the rest of CI's tests, and the most concurrent packages with the race detector
	@$(GO_TEST) -run='^($(CI_TESTS))$$' $(CI_PACKAGES)
	$(GO_TEST) -short $(RACE) $(MOST_CONCURRENT)

# The jobs beyond CI. docs/maturity.md says what each checks.
NIGHTLY := test-race test-lowest test-secure test-slow test-releases test-nodes
WEEKLY := test-consistency test-canary test-held test-race-servers test-long test-e2e test-kubernetes test-benchmarks

.PHONY: nightly weekly jobs $(NIGHTLY) $(WEEKLY)
nightly: ## the jobs of each night, one after the other (needs root)
	$(MAKE) --keep-going --jobs=1 $(NIGHTLY)
weekly: ## every job that CI does not run (needs root)
	$(MAKE) --keep-going --jobs=1 $(NIGHTLY) $(WEEKLY)
jobs: ### print the names of the jobs (EVERY=night)
	@echo $(NIGHTLY) $(if $(filter night,$(EVERY)),,$(WEEKLY))

test-race:         ; $(GO_TEST) -short $(RACE) . ./internal/... ./cmd/metaetcd/internal/server
test-lowest:       ; GOWORK=off $(GO_TEST) -short ./...
test-secure:       ; METAETCDTEST_SECURE=1 $(GO_TEST) ./tests/consistency/reshard ./tests/api/conformance ./tests/api/limits
test-slow:         ; METAETCDTEST_SLOW=1 $(GO_TEST) $(addprefix ./tests/consistency/,faults integration linearizability)
test-consistency:  ; $(LONG) $(GO_TEST) ./tests/consistency/...
test-releases:     ; $(LONG) $(GO_TEST) ./tests/compat/releases
test-nodes:        ; $(GO_TEST) $(E2E) ./tests/e2e/nodes
test-canary:       ; METAETCDTEST_CANARY=1 $(GO_TEST) $(CLOCK_SUITES)
test-held:         ; METAETCDTEST_CANARY=1 METAETCDTEST_EAGER=1 $(GO_TEST) -v -skip='$(ASKS_THE_CLOCK)' $(CLOCK_SUITES) | $(MUST_HOLD)
test-race-servers: ; $(GO_TEST) $(RACE) -p=2 . ./internal/... ./cmd/metaetcd/internal/... ./metaetcdtest/... ./tests/consistency/faults ./tests/consistency/ownership
test-long:         ; $(LONG) $(GO_TEST) -p=2 . ./internal/... ./cmd/metaetcd/... ./metaetcdtest/... ./examples/... ./tests/api/... ./tests/cost/... ./tests/compat/versions ./tests/compat/etcdsuite/... ./tests/sim/... ./tests/faultseeds
test-e2e: client-tools debian-base ; $(LONG) $(GO_TEST) $(E2E) ./tests/e2e/... ./tests/internal/... && $(LONG) $(GO_TEST) $(E2E) -run=Fence ./tests/compat/versions && $(GO_TEST) $(E2E) -run=S3 ./cmd/metaetcd
test-kubernetes: kube-conformance-binaries ; $(LONG) $(GO_TEST) $(E2E) ./kube/... ./tests/kubernetes/... && $(IN_KUBE_APISERVER) $(GO_TEST) $(E2E) ./...
test-benchmarks: bench-short ; $(GO_TEST) -run='^$$' -bench=. -benchtime=2x . ./internal/... ./cmd/metaetcd/... ./metaetcdtest/...

# The processes of these suites may hold the clock. The job test-held fails if none did. It
# skips the tests that expect reads to reach the coordinator, or advance the clock by hand.
CLOCK_SUITES = ./tests/api/client ./tests/api/conformance ./tests/api/recipes $(addprefix ./tests/consistency/,faults integration linearizability ownership)
ASKS_THE_CLOCK := ^(TestMetrics|TestMetricsOfFailures|TestTracing)$$
MUST_HOLD := awk '{ print } /holds of the clock: / { held = 1 } /^FAIL/ { failed = 1 } END { exit failed || !held }'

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

.PHONY: vet
vet: ### type-check all modules with go vet
	GOGC=400 go vet -tags=e2e $(PACKAGES)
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

# tests/bench/README.md describes the benchmarks. BENCH is a pattern for go test's -bench.
GO_BENCH := go test -vet=off -tags=e2e -timeout=0 -run='^$$'
KUBE_BENCH := ./tests/kubernetes/controlplane/bench

.PHONY: bench
bench: ## a meta cluster against one etcd (BENCH=Deployed/pods ARGS=-count=3)
	@$(GO_BENCH) ./tests/bench -bench='$(or $(value BENCH),Library)' $(ARGS)

.PHONY: bench-compare
bench-compare: ## another commit against the working tree, with benchstat (BEFORE=main BENCH=Deployed COUNT=6)
	@scripts/bench-compare.sh $(or $(BEFORE),HEAD) '$(or $(value BENCH),Library)' $(or $(COUNT),6) $(ARGS)

.PHONY: bench-kube
bench-kube: $(if $(filter -stock,$(ARGS)),,kube-apiserver) ### three kube-apiservers on one etcd, overrides and four members (needs root)
	@$(GO_BENCH) $(KUBE_BENCH) -bench='$(or $(value BENCH),Writes)' $(ARGS)

.PHONY: bench-short
bench-short: ### every benchmark once at a small size, to see that it works (needs root, strace and kube-apiserver)
	$(GO_BENCH) ./tests/bench -bench=. -small
	$(GO_BENCH) $(KUBE_BENCH) -bench=. -small -stock
