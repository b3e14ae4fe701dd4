# Everything here needs only Go. The race detector also needs a C compiler.

MODULES := . metaetcdtest cmd/metaetcd tests tests/kubernetes examples examples/apiserver kube
PACKAGES := $(MODULES:%=./%/...)

# cmd/kube-apiserver is not in go.work: its replacements would apply to every
# module, and its first build takes minutes.
IN_KUBE_APISERVER := cd cmd/kube-apiserver && GOWORK=off

GOLANGCI_LINT := go run github.com/golangci/golangci-lint/v2/cmd/golangci-lint@v2.15.0

# make vet runs go vet, so the tests do not.
# P is how many packages are tested at once. Tests on real servers spend much
# of their time waiting, so it is above the number of cores that CI has.
P ?= 4
TIMEOUT ?= 30m
RACE ?= $(if $(shell command -v $$(go env CC) 2>/dev/null),-race)
TEST = go test -vet=off -count=1 -p $(P) -timeout $(TIMEOUT)
LIBRARY := github.com/metaetcd/metaetcd,github.com/metaetcd/metaetcd/internal/...

# In each list the slowest packages come first, so that no core idles at the
# end. go.work lets one command cover several modules.
QUICK := ./cmd/metaetcd/... ./internal/engine ./internal/reshard ./tests/conformance ./metaetcdtest/... ./... \
	./examples/quickstart ./examples/controller ./examples/election
# A package in QUICK that uses testing.Short must be in LONG too.
LONG := $(addprefix ./tests/,faults etcdsuite/... kubernetes/... client reshard) ./cmd/metaetcd ./cmd/metaetcd/internal/node ./metaetcdtest \
	$(addprefix ./tests/,conformance versions ownership linearizability limits recipes) \
	./examples/apiserver/... ./kube $(addprefix ./internal/,kv/commit kv/crosstxn log/history)
# The packages in HEAVY take minutes each under the race detector, so test-race
# runs only SAMPLE of their tests: those with the most concurrency in a process.
HEAVY := ./tests/faults ./tests/ownership ./cmd/metaetcd/internal/auth $(addprefix ./internal/,engine repair reshard)
SAMPLE := RandomFaults|CoordinatorLost|ReleaseKeepsInFlightWrites|LeasesOfOthersAreCheckedTogetherAndThenHeld
SAMPLE := $(SAMPLE)|AcknowledgedChangesHoldOnEveryServer|DamageWhileProcessesRun|SlowMemberSlowsOnlyItsOwnKeys
SAMPLE := $(SAMPLE)|ReplaceMemberUnderLoad|ReplaceCoordinator|RepairDuringAMove|MoveBesideALoneWriter
# These go through many cases one at a time, and run only without the detector.
EXHAUSTIVE := CompactNeedsNoSpace|ClosedForModel|ADeadWritersLeftoversAreClearedWithoutDemand
EXHAUSTIVE := $(EXHAUSTIVE)|ARebuiltClockStartsAboveEveryStampOfADamagedMember|PagesOfALargeRangeAreCheap
RACED ?= $(filter-out $(HEAVY:.%=github.com/metaetcd/metaetcd%),$(shell go list ./...)) ./cmd/metaetcd/internal/server
TOOLING := $(addprefix ./tests/,deploy bench/... internal/...)

# Collecting garbage less often saves the tools and the tests a fifth of their time.
test test-race test-integration test-releases test-install vet: export GOGC ?= 400

.PHONY: help
help: ## list the usual targets; with ALL=1, every one
	@awk -F ':.* ###? ' '/^[a-z0-9-]+:.* ##$(if $(ALL),+) /{printf "  %-22s %s\n", $$1, $$2}' $(MAKEFILE_LIST)

.PHONY: demo
demo: ## a ten-second tour: a coordinator and three members in one process
	@cd examples && go run ./quickstart

.PHONY: test
test: ## unit and model tests, and short runs on real etcd servers
	$(TEST) -short $(QUICK) ./tests/sim/...

.PHONY: test-all
test-all: test-race test-integration ## the longer suites of CI: race detector, integration, releases and installation
	@$(MAKE) --no-print-directory -j2 test-releases test-install

# With several processors, timers in testing/synctest can crash the race detector
# (golang/go#78156). It finds races with one too.
.PHONY: test-race
test-race: ### the short tests of the library and the server, with the race detector (RACED=./tests/faults)
	$(TEST) -race -short -cpu 1 -skip '^(Example|Test($(EXHAUSTIVE))$$)' $(RACED)
	$(if $(filter file,$(origin RACED)),$(TEST) -race -short -cpu 1 -run '^Test($(SAMPLE))$$' $(HEAVY))

.PHONY: test-integration
test-integration: ### the full length of what -short cuts, and Kubernetes' and etcd's own tests
	$(TEST) $(LONG) $(TOOLING)

.PHONY: test-releases
test-releases: ### API, flags, metrics and data of the released commits (needs the git history)
	CI=1 $(TEST) ./tests/releases

.PHONY: test-install
test-install: ### go install and go get of HEAD, the pins, and make dist (needs the git history)
	CI=1 $(TEST) ./tests/install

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

.PHONY: test-kube-apiserver
test-kube-apiserver: ### that server starts without a member and stops in order; the patch for forks compiles
	$(IN_KUBE_APISERVER) $(TEST) -parallel $(P) ./...

# KUBE_BIN is the directory of Kubernetes' own binaries; by default they are in
# PATH. The check comes before the build of the linked server, which is long.
STOCK_DIR = $(if $(KUBE_BIN),$(abspath $(KUBE_BIN))/)
need-stock = for name in $(1); do command -v "$(STOCK_DIR)$$name" >/dev/null || { \
	echo "$$name is not in $(or $(KUBE_BIN),PATH). Install Kubernetes' binaries, and name their directory:"; \
	echo "  micromamba create -p DIR -c conda-forge kubernetes-{server,node,client,helm}"; \
	echo "  make $@ KUBE_BIN=DIR/bin"; exit 1; } >&2; done
KUBE_FLAGS = -metaetcd "$(CURDIR)/bin/metaetcd" -linked "$(CURDIR)/bin/kube-apiserver" -kube-bin "$(STOCK_DIR)"

.PHONY: test-kube
test-kube: ## the pages on Kubernetes, kubeadm, Helm and tenants on real control planes, under faults (KUBE_BIN=dir KUBE='-run Stock')
	@$(call need-stock,kube-apiserver kube-controller-manager kube-scheduler kubeadm kubelet kubectl helm)
	@$(MAKE) --no-print-directory kube-apiserver $(if $(KUBE),,test-kube-apiserver)
	go build -o bin/metaetcd ./cmd/metaetcd
	go build -o bin/etcd go.etcd.io/etcd/server/v3
	$(TEST) -v ./tests/kubernetes/controlplane $(KUBE) $(KUBE_FLAGS) -etcd "$(CURDIR)/bin/etcd"

.PHONY: test-kube-integration
test-kube-integration: ### Kubernetes' own integration tests on `metaetcd dev` (KUBE='-packages job,quota -run Pods')
	go build -o bin/metaetcd ./cmd/metaetcd
	go run ./tests/kubernetes/integration $(KUBE)

.PHONY: test-s3
test-s3: ### continuous backup on a real S3 server on loopback (RCLONE=path)
	@command -v "$(or $(RCLONE),rclone)" >/dev/null || { echo "rclone is missing. Install it, and name it:"; \
		echo "  micromamba create -p DIR -c conda-forge rclone"; echo "  make $@ RCLONE=DIR/bin/rclone"; exit 1; } >&2
	$(TEST) ./cmd/metaetcd -run '^TestS3$$' -rclone "$(if $(RCLONE),$(abspath $(RCLONE)),rclone)"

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

.PHONY: dist
dist: ## archives, Debian packages, the Helm chart and checksums in dist/ (PLATFORMS=linux/amd64 VERSION=v0.1.0)
	@scripts/dist.sh

.PHONY: fmt
fmt: ## format the code
	@$(GOLANGCI_LINT) fmt $(PACKAGES)
	@$(IN_KUBE_APISERVER) $(GOLANGCI_LINT) fmt ./...

.PHONY: flags
flags: ## rewrite docs/operations/flags.md from the command's flags
	@cd cmd/metaetcd && go test -vet=off -count=1 -run '^TestFlagReference$$' . -rewrite

.PHONY: cover
cover: ### statement coverage of the library
	@set -e; dir=$$(mktemp -d); trap 'rm -rf "$$dir"' EXIT; for m in . tests; do \
		(cd $$m && $(TEST) -coverpkg=$(LIBRARY) ./... -args -test.gocoverdir="$$dir"); \
	done; go tool covdata percent -i="$$dir"; \
	go tool covdata textfmt -i="$$dir" -o coverage.out; go tool cover -func=coverage.out | tail -n 1

.PHONY: canary
canary: ### eight suites with Config.Canary in every process; counts the holds of the clock
	@METAETCDTEST_CANARY=1 $(TEST) -v $(CANARY) \
		$(addprefix ./tests/,faults client conformance ownership integration linearizability recipes kubernetes) 2>&1 | awk ' \
		/holds of the clock: / { n += $$NF; all += $$NF } /Error Trace:/ { more = 8 } more-- > 0 || /--- FAIL|^panic|canary: / { print } /^FAIL/ { failed = 1 } \
		/^(ok|FAIL)[ \t]/ { print $$0 "\t" n + 0 " holds"; n = 0 } END { exit failed || !all }'

# The skipped tests need a shared clock: they expect reads to reach the
# coordinator, or advance the clock by hand.
.PHONY: held
held: export METAETCDTEST_EAGER = 1
held: CANARY = -skip '^Test(Metrics|MetricsOfFailures|Tracing)$$'
held: canary ### the same with processes that acquire the clock at every opportunity

.PHONY: slow
slow: ### the fault suites and etcd's robustness model beside a slow member, with fences as early as possible
	METAETCDTEST_SLOW=1 $(TEST) $(SLOW) $(addprefix ./tests/,faults integration linearizability robustness)

.PHONY: test-secure
test-secure: ### three suites over TLS, as a user who is not root (SECURE=./tests/recipes)
	METAETCDTEST_SECURE=1 $(TEST) $(or $(SECURE),$(addprefix ./tests/,reshard conformance limits))

.PHONY: sim
sim: ## simulate the protocol (SIM='-n 20000 -x 30 -f xNote' removes a rule)
	@cd tests/sim && go run . $(or $(SIM),-n 2000 -x 30 -maxloss 2)
	@$(if $(SIM),,cd tests/sim && go run ./reshard && $(TEST) ./...)

.PHONY: kubernetes
kubernetes: ### Kubernetes' own storage tests, on a plain etcd and on a meta cluster
	@cd tests/kubernetes && go run ./upstream $(KUBERNETES)

.PHONY: etcdsuite
etcdsuite: ### etcd's own integration tests, on both (ETCDSUITE='-side meta -race -v common')
	@cd tests/etcdsuite && go run . $(ETCDSUITE)

.PHONY: robustness
robustness: ### etcd's robustness traffic and model, under faults (METAETCD_REPORT=dir keeps rejected histories)
	@cd tests/robustness && go test $(RACE) -count=1 -timeout 2h -v .

.PHONY: versions
versions: ### three suites on every supported etcd version (VERSIONS='-of 3.5,3.7 -run TestModel')
	@cd tests && go run ./versions $(VERSIONS)

# docs/performance.md describes the benchmarks. Those in tests/bench need no
# target of their own; bench-NAME and NAME's variable, as in FLEET=-help, work too.
BENCHMARKS := away backup fleet neighbour processes reshard resume scale serve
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
bench-kube: ### three kube-apiservers on one etcd, overrides and four members (as bench-scale; BENCH=-help)
	@$(if $(filter -stock,$(BENCH)),$(call need-stock,kube-apiserver),$(MAKE) --no-print-directory kube-apiserver)
	@go build -o bin/metaetcd ./cmd/metaetcd
	@go run ./tests/kubernetes/controlplane/bench $(KUBE_FLAGS) $(BENCH)
