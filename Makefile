# Each target is described by its `##` comment, which `make help` prints. All targets are idempotent.
NEXTEST_VERSION := 0.9.155
DENY_VERSION := 0.22.3
SCHEMATHESIS_VERSION := 4.32.5
# 4.18 accepts no writes for 15 s after it has started.
SEAWEEDFS_VERSION := 4.09
ANSIBLE_VERSION := 2.22.1
ANSIBLE_LINT_VERSION := 27.1.0
MDBOOK_VERSION := 0.5.4
RUFF_VERSION := 0.17.9
MYPY_VERSION := 2.5.0
ACTIONLINT_VERSION := 1.7.12
HELM_VERSION := 4.2.0
# The Kubernetes that the chart is tested on, from conda-forge.
KUBERNETES := kubernetes-server=1.34.3 kubernetes-node=1.34.3 kubernetes-client=1.34.3 etcd coredns
# Harbor 0.28 to 0.32 need harbor-framework-client 0.3 or 0.11, and CI's package index has only 0.15.
# Harbor imports a module that e2b 2.69 has removed.
HARBOR := harbor[e2b]==0.26.0 e2b==2.68.1
# inspect-sandboxes 0.6.1 imports all its providers, and fails with daytona 2 and with modal 1.6.
INSPECT := inspect-ai==0.3.299 inspect-sandboxes==0.6.1 daytona==0.245.0 modal==1.5.5
# The pinned SDKs that the gateway is tested with; `make soak` also runs the newest.
SDKS_PYTHON := e2b==2.68.1 e2b-code-interpreter==2.11.16 mcp==2.4.1 pytest==9.2.0
SDKS_NODE := e2b@2.68.0 @e2b/code-interpreter@2.9.1
# The clients that `farfork docker` is tested with, from conda-forge and PyPI.
DOCKER_PROGRAMS := docker-cli=29.5.2 docker-compose=5.5.1
DOCKER_PYTHON := docker==7.2.0 testcontainers==4.16.0
MINI_SWE := mini-swe-agent==3.1.0
# SWE-ReX comes first. It imports aiohttp without depending on it.
SWE := swe-rex==1.4.0 aiohttp swebench==5.0.2
# typescript-7 is the compiler. openapi-typescript and typescript-eslint import `typescript`, and need 5.x and less than 6.1.
# smol-toml is the client's dependency.
WEB_TOOLS := typescript-7@npm:typescript@7.1.2 typescript@5.9.3 @types/node@26.6.13 smol-toml@1.9.1 openapi-typescript@7.13.0 \
	playwright-core@1.66.1 eslint@10.17.0 @eslint/js@10.0.1 typescript-eslint@8.80.0 globals@17.16.0
# The dashboard's terminal. After a change, run crates/server/dashboard/vendor.sh update.
XTERM := @xterm/xterm@6.0.0 @xterm/addon-fit@0.11.0 @xterm/addon-unicode11@0.9.0
NODE_MODULES = $${XDG_CACHE_HOME:-$$HOME/.cache}/farfork/node/node_modules
PYTHON_TOOLS = $${XDG_CACHE_HOME:-$$HOME/.cache}/farfork/python/bin
SEEDS ?= 1
# The tag that `make release` builds, which must match the version.
TAG ?=
# The name of the container image, and the Debian mirror for it; a snapshot makes it reproducible later.
IMAGE ?= ghcr.io/farfork/farfork
IMAGE_MIRROR ?=
SOAK_ARGS ?=
# The directory `tasks` of a Terminal-Bench 1 checkout, and the host names of the package mirrors that its tasks may reach.
TERMINAL_BENCH ?=
MIRRORS ?=
TERMINAL_BENCH_ARGS ?=
BENCH_ARGS ?=
BRANCHES_ARGS ?=
PROGRAMS_ARGS ?=
JOBS_ARGS ?=
FIGURES_ARGS ?=
CHAOS_ARGS ?=
ENDURANCE_ARGS ?=
PROGRESS := ./deploy/progress.sh
# Installing uses one CPU at most, so it runs beside the compilers of the kernel and of the tests.
PREPARE = $(MAKE) --no-print-directory --jobs=3
# Runs a step outside that limit of three jobs. Cargo looks for make's job server in both variables.
UNLIMITED := env -u MAKEFLAGS -u MFLAGS
# `setup-web` installs Node.js here if that of the host is too old.
NODE_BIN := $(or $(XDG_CACHE_HOME),$(HOME)/.cache)/farfork/nodejs/bin
CARGO_HOME ?= $(HOME)/.cargo
# mke2fs needs no root, but is in sbin, which Debian leaves out of other users' PATH.
export PATH := $(CARGO_HOME)/bin:$(NODE_BIN):$(PATH):/usr/sbin:/sbin

.DEFAULT_GOAL := help
.PHONY: help demo demo-guest demo-program check test test-integrations test-all test-packages test-kernel test-inputs test-programs integration-inputs setup-test setup-lint test-deploy docs setup setup-build setup-deploy setup-trixie setup-harbor setup-docs setup-python setup-web setup-sdks check-python check-web check-workflows build client wheel guest sandboxes package image release check-chart test-kubernetes test-release bench figures bench-branches bench-children bench-jobs bench-network bench-groups bench-programs chaos endurance soak terminal-bench verify lint lint-builds lint-client fix audit fuzz

help: ## print this list
	@grep -hE '^[a-z-]+:.*## ' $(MAKEFILE_LIST) | sed -E 's/^([a-z-]+):.*## /\1\t/' | expand -t 14

demo: ## start three nodes, build a Python template on one, run 300 tasks across them, check the result, and leave the cluster running
	@./deploy/look.sh
	@$(MAKE) --no-print-directory setup-build
	@# Run in parallel: each has phases that use at most one CPU.
	@$(MAKE) --no-print-directory --jobs=2 demo-guest demo-program
	@./deploy/demo.sh

# The parts of `guest` and `build` that the demo needs.
demo-guest:
	@$(UNLIMITED) ./deploy/guest/build.sh $$(./deploy/look.sh kernel) agent base python >/dev/null

demo-program:
	@$(UNLIMITED) $(PROGRESS) "compiling farfork" cargo build --profile quick --package farfork
	@# Link to it from the release path, unless a release build exists.
	@mkdir -p "$${CARGO_TARGET_DIR:-target}/release" && cd "$${CARGO_TARGET_DIR:-target}/release" && \
		{ [ -e farfork ] || ln -sfn ../quick/farfork farfork; }

check: setup-test setup-lint check-python check-web ## run before each commit (minutes): format, lints, import rules, fast tests, and one test each of a fork, the jail, a remote fork and a job on three nodes
	cargo fmt --all --check
	cargo xtask verify
	@cargo xtask test quick

test: setup-build ## install what the tests need, then run clippy and all tests but the longest and those with outside tools
	@$(PREPARE) test-programs test-kernel test-inputs
	@cargo xtask test core

test-integrations: setup-build ## run the tests with outside tools (SDKs, a browser, Docker's clients, S3, Ansible, Helm) and the other lints; needs micromamba
	@$(PREPARE) test-programs test-kernel integration-inputs
	@cargo xtask test integrations --lint

test-all: setup-build ## run `test` and `test-integrations` in one pass (what CI runs)
	@$(PREPARE) test-programs test-kernel integration-inputs
	@cargo xtask test all --lint

test-packages:
	@$(UNLIMITED) $(MAKE) --no-print-directory setup-test

test-kernel: test-packages
	@$(UNLIMITED) ./deploy/guest/build.sh kernel >/dev/null

test-inputs: test-packages
	@$(UNLIMITED) $(MAKE) --no-print-directory setup-python
	@$(UNLIMITED) ./deploy/guest/build.sh debian-kernel agent base python test-debian >/dev/null

test-programs: setup-lint
	$(UNLIMITED) cargo fmt --all --check
	@$(UNLIMITED) cargo xtask verify
	@$(UNLIMITED) cargo xtask compile

integration-inputs: test-inputs
	@$(UNLIMITED) $(MAKE) --no-print-directory setup setup-deploy setup-sdks check-python check-web check-workflows check-chart sandboxes

test-deploy: setup setup-trixie guest ## run only the package and playbook tests, on systemd hosts in namespaces
	cargo nextest run --workspace --all-features -E 'package(farfork) and test(/^(deploy|package)::/)'

docs: setup-docs ## build the manual as a searchable website in target/docs
	@PATH="$${XDG_CACHE_HOME:-$$HOME/.cache}/farfork/mdbook/bin:$$PATH" cargo xtask docs

setup-build: ## install build dependencies (a C compiler, libclang)
	@./deploy/setup.sh build

setup-lint: ## install rustfmt and clippy, which a minimal Rust toolchain lacks
	@./deploy/setup.sh lint

setup-test: ## install what `make test` needs: a C compiler, libclang, cargo-nextest, rpm, docker-registry, buildah
	@NEXTEST_VERSION=$(NEXTEST_VERSION) ./deploy/setup.sh build test package

setup: setup-test ## install that, and also SeaweedFS
	@SEAWEEDFS_VERSION=$(SEAWEEDFS_VERSION) ./deploy/setup.sh integrations

setup-deploy: ## install deployment test dependencies into the cache: Ansible and a root file system of Debian 12
	@ANSIBLE_VERSION=$(ANSIBLE_VERSION) ANSIBLE_LINT_VERSION=$(ANSIBLE_LINT_VERSION) ./deploy/setup.sh deploy

setup-trixie: setup-deploy ## install those, and a root file system of Debian 13
	@./deploy/setup.sh trixie

setup-python: ## install ruff, mypy, and the SDKs that tests are written against, into the cache
	@PYTHON_TOOLS="ruff==$(RUFF_VERSION) mypy==$(MYPY_VERSION) $(SDKS_PYTHON)" ./deploy/setup.sh python

setup-web: ## install Node.js, and into the cache TypeScript, ESLint, Playwright and E2B's SDKs for JavaScript
	@NODE_TOOLS="$(SDKS_NODE) $(WEB_TOOLS) $(XTERM)" ./deploy/setup.sh web

setup-sdks: setup-python setup-web ## install what the tests of clients and the dashboard need: SDKs, Chromium and Docker's clients
	@DOCKER_PROGRAMS='$(DOCKER_PROGRAMS)' DOCKER_PYTHON='$(DOCKER_PYTHON)' ./deploy/setup.sh sdks

setup-harbor: ## install Harbor into the cache
	@HARBOR='$(HARBOR)' ./deploy/setup.sh harbor

check-python: setup-python ## check format, lints and types of the Python code
	"$(PYTHON_TOOLS)/ruff" format --check --quiet
	"$(PYTHON_TOOLS)/ruff" check --quiet
	"$(PYTHON_TOOLS)/mypy" --cache-dir "$${CARGO_TARGET_DIR:-target}/mypy"
	"$(PYTHON_TOOLS)/mypy" --cache-dir "$${CARGO_TARGET_DIR:-target}/mypy" --python-version 3.10 \
		python/farfork python/examples cluster/tests/sdk/oldest_python.py

check-web: setup-web ## check lints and types of the TypeScript client, the dashboard and their tests
	@# The client's types are generated anew, so it is always checked against the current docs/openapi.json.
	./typescript/build.sh check
	./crates/server/dashboard/vendor.sh check
	"$(NODE_MODULES)/typescript-7/bin/tsc" --project crates/server/dashboard --typeRoots "$(NODE_MODULES)" --noEmit
	NODE_PATH="$(NODE_MODULES)" "$(NODE_MODULES)/.bin/eslint" --max-warnings 0

check-workflows: ## check GitHub's workflows with actionlint, from the PATH or conda-forge; without it, reports a skip, or fails if CI=true
	@ACTIONLINT_VERSION=$(ACTIONLINT_VERSION) ./deploy/setup.sh workflows
	@PATH="$${XDG_CACHE_HOME:-$$HOME/.cache}/farfork/actionlint/bin:$$PATH" && \
		if command -v actionlint >/dev/null; then echo actionlint && actionlint; \
		else echo "SKIPPED: workflows: install actionlint, or micromamba to get it with" >&2 && [ "$${CI:-}" != true ]; fi

check-chart: ## lint the Helm chart and check its schema, with Helm from the PATH or conda-forge; without it, reports a skip, or fails if CI=true
	@HELM_VERSION=$(HELM_VERSION) ./deploy/setup.sh helm
	@PATH="$${XDG_CACHE_HOME:-$$HOME/.cache}/farfork/helm/bin:$$PATH" && \
		if command -v helm >/dev/null; then ./deploy/helm/check.sh; \
		else echo "SKIPPED: chart: install Helm, or micromamba to get it with" >&2 && [ "$${CI:-}" != true ]; fi

test-kubernetes: setup setup-lint setup-python guest ## test the image and the chart on a Kubernetes in namespaces of its own; needs root, micromamba and cgroup v1
	@HELM_VERSION=$(HELM_VERSION) KUBERNETES='$(KUBERNETES)' ./deploy/setup.sh image helm kubernetes
	@cargo xtask compile
	./cluster/tests/kubernetes/image.sh "$${CARGO_TARGET_DIR:-target}/debug/farfork" target/kubernetes/image.tar
	./cluster/tests/kubernetes/lab.sh target/kubernetes "$(PYTHON_TOOLS)/pytest" -xv --durations=0 -p no:cacheprovider cluster/tests/kubernetes

setup-docs: setup-build ## install mdBook, which builds the manual, into the cache
	@MDBOOK_VERSION=$(MDBOOK_VERSION) ./deploy/setup.sh docs

build: setup-build ## build everything, optimised
	@$(PROGRESS) "compiling farfork" cargo build --release --workspace

client: ## build only the command line's client, which also works on macOS and arm64, into target/client
	cargo build --release --package farfork --no-default-features --target-dir target/client

wheel: setup-build setup-python ## build the Python client's wheel, and one that also has the program and the guests, into target/wheel
	@$(PROGRESS) "compiling farfork" cargo build --release --package farfork
	./deploy/package/wheel.sh "$${CARGO_TARGET_DIR:-target}/release/farfork" "$$(./deploy/guest/build.sh kernels agent base python)" target/wheel

guest: setup-build ## build the kernel, agent and root file systems for Linux guests into the cache (docs/guide/templates.md)
	@./deploy/guest/build.sh

sandboxes: setup-build ## build the root file systems for E2B's SDKs, `sandbox` and `code-interpreter`, into the cache (docs/guide/e2b.md)
	@./deploy/guest/build.sh sandboxes

package: setup-build sandboxes ## package farfork, its guests, the sandbox images, farfork-chaos and farfork-bench into target/package as reproducible .deb, .rpm and tar archives
	@./deploy/setup.sh package
	FARFORK_VERSION=$$(./deploy/package/build.sh version) $(PROGRESS) "compiling farfork" cargo build --release --package farfork
	@# Separately, so that the features of their dependencies, such as `testing`, do not get into farfork.
	FARFORK_VERSION=$$(./deploy/package/build.sh version) $(PROGRESS) "compiling the tools" cargo build --release --package farfork-chaos --package farfork-bench
	@rm -rf target/package
	@release="$${CARGO_TARGET_DIR:-target}/release" && \
		./deploy/package/build.sh "$$release/farfork" "$$(./deploy/guest/build.sh all kernels)" target/package "$$release/farfork-chaos" "$$release/bench"

image: package ## build the container image from Debian's and farfork's packages into target/image/farfork.tar (IMAGE=NAME IMAGE_MIRROR=URL)
	@./deploy/setup.sh image
	./deploy/image/build.sh base target/image/base.tar $(IMAGE_MIRROR)
	version=$$(./deploy/package/release.sh version) && ./deploy/image/build.sh pack target/image/farfork.tar "$(IMAGE):$$version" target/image/base.tar \
		target/package/sandboxes/*.tar.zst target/package/farfork-guests-*.tar.zst target/package/farfork-[0-9]*.tar.zst

release: setup-python setup-web ## build the packages, the image, the chart, the wheels and the npm package of this version into target/release-files, with checksums (TAG=v1.0.0)
	version=$$(./deploy/package/release.sh version "$$TAG") && VERSION=$$version $(MAKE) --no-print-directory image
	./deploy/package/wheel.sh "$${CARGO_TARGET_DIR:-target}/release/farfork" "$$(./deploy/guest/build.sh kernels agent base python)" target/package/wheel
	./deploy/package/release.sh collect target/package target/image/farfork.tar target/release-files

test-release: setup-trixie ## install the packages of `make release` on a bare Debian 13 in namespaces, and run 300 tasks and a sandbox there; needs root
	./deploy/package/test.sh target/release-files

# `bench remote` needs a route that makes children touch memory. Installed builds must not have it, hence a separate target
# directory.
BENCH_FEATURES ?= farfork/bench
# --firecracker PATH --cloud-hypervisor PATH
BENCH_PEERS ?=
BENCH := target/for-bench/release/bench

bench: setup ## measure every row of docs/performance/benchmarks.md, local, remote, cluster, Linux and the software CPU, into target/bench (BENCH_ARGS=--quick)
	@mkdir -p target/bench
	$(PROGRESS) "compiling benchmarks" cargo build --release --package farfork --package farfork-bench --package farfork-chaos \
		--features "$(BENCH_FEATURES)" --target-dir target/for-bench
	./deploy/guest/build.sh
	./deploy/guest/build.sh sandboxes
	$(BENCH) first-output --json target/bench/first-output.json $(BENCH_ARGS)
	$(BENCH) density --json target/bench/density.json $(BENCH_ARGS)
	$(BENCH) qemu --json target/bench/qemu.json $(BENCH_ARGS)
	$(BENCH) kvm --cpu auto --json target/bench/kvm.json $(BENCH_ARGS)
	$(BENCH) store --json target/bench/store.json $(BENCH_ARGS)
	$(BENCH) builds --json target/bench/builds.json $(BENCH_ARGS)
	$(BENCH) floor --json target/bench/floor.json
	$(BENCH) local --json target/bench/local.json $(BENCH_ARGS)
	$(BENCH) workers --json target/bench/workers.json $(BENCH_ARGS) $(BENCH_PEERS)
	$(BENCH) node --json target/bench/node.json $(BENCH_ARGS)
	$(BENCH) linux --json target/bench/linux.json --template target/bench/python.img $(BENCH_ARGS)
	$(BENCH) cluster --json target/bench/cluster.json --template target/bench/python.img $(BENCH_ARGS)
	@rm -f target/bench/python.img
	$(BENCH) soft --demo --json target/bench/soft.json $(BENCH_ARGS)
	$(BENCH) remote --json target/bench/remote.json $(BENCH_ARGS)
	$(BENCH) report target/bench

bench-branches: build guest sandboxes ## measure branches and checkpoints of machines with large heaps into target/bench (BRANCHES_ARGS="--rows M1,M3"; docs/performance/branches.md)
	@mkdir -p target/bench
	PYTHONPATH=python:bench python3 -m branches --farfork "$${CARGO_TARGET_DIR:-target}/release/farfork" \
		--json target/bench/branches.json $(BRANCHES_ARGS)

bench-children: build guest ## measure forks of 100 to 10,000 children on one node (CHILDREN_ARGS="--counts 1000"; docs/performance/children.md)
	PYTHONPATH=python:bench python3 bench/children.py --farfork "$${CARGO_TARGET_DIR:-target}/release/farfork" $(CHILDREN_ARGS)

EXAMPLES_PATH = $(CURDIR)/python:$(CURDIR)/python/examples:$(CURDIR)/python/examples/postgres_tests:$(CURDIR)/bench

bench-jobs: build guest setup-sdks ## measure three whole jobs beside Docker into target/bench; needs root, mmdebstrap and Debian's dockerd (JOBS_ARGS="--jobs search"; docs/performance/jobs.md)
	@mkdir -p target/bench
	PYTHONPATH="$(EXAMPLES_PATH)" python3 -m whole_jobs.download
	PYTHONPATH="$(EXAMPLES_PATH)" PATH="$${XDG_CACHE_HOME:-$$HOME/.cache}/farfork/docker-cli/bin:$$PATH" \
		./cluster/tests/docker/record.sh python3 -m whole_jobs --farfork "$$(realpath "$${CARGO_TARGET_DIR:-target}/release/farfork")" \
		--json "$(CURDIR)/target/bench/jobs.json" $(JOBS_ARGS)

figures: setup-build guest sandboxes setup-sdks ## measure docs/performance/results.md again, in about an hour; resumable; needs root, mmdebstrap, QEMU and Debian's dockerd
	@$(PROGRESS) "compiling farfork" cargo build --release --package farfork
	PYTHONPATH="$(EXAMPLES_PATH)" PATH="$${XDG_CACHE_HOME:-$$HOME/.cache}/farfork/docker-cli/bin:$$PATH" \
		python3 -m figures --farfork "$${CARGO_TARGET_DIR:-target}/release/farfork" --output target/figures $(FIGURES_ARGS)
	cargo run --quiet --package farfork-bench -- documents --with target/figures/current.json

bench-network: build guest ## measure guests' transfers and forks with the router, beside taps, into target/bench; needs root (NETWORK_ARGS="--mib 256")
	@mkdir -p target/bench
	PYTHONPATH=python python3 bench/network.py "$${CARGO_TARGET_DIR:-target}/release/farfork" \
		--json target/bench/network.json $(NETWORK_ARGS)

bench-groups: build guest ## measure branches of a group of two, beside those of its members, into target/bench (GROUPS_ARGS="--samples 100")
	@mkdir -p target/bench
	PYTHONPATH=python python3 bench/groups.py --farfork "$${CARGO_TARGET_DIR:-target}/release/farfork" \
		--json target/bench/groups.json $(GROUPS_ARGS)

bench-programs: build guest sandboxes ## measure real programs on the software CPU, beside the host and QEMU, into target/bench; needs root (PROGRAMS_ARGS="--rows loop,pip"; docs/performance/programs.md)
	@mkdir -p target/bench
	PYTHONPATH=python:bench python3 -m programs --farfork "$${CARGO_TARGET_DIR:-target}/release/farfork" \
		--raw target/bench/programs.json $(PROGRAMS_ARGS)

chaos: setup-build guest ## start a test cluster, inject rounds of faults, and check that nothing is lost (CHAOS_ARGS="--rounds 100 --seed 7"; docs/chaos.md)
	@$(PROGRESS) "compiling farfork-chaos" cargo build --profile quick --package farfork --package farfork-chaos --features farfork/testing
	@target="$${CARGO_TARGET_DIR:-target}/quick" && \
		"$$target/farfork-chaos" run --new 3 --farfork "$$target/farfork" --report target/chaos $(CHAOS_ARGS)

endurance: build guest ## run forks, branches, checkpoints and jobs on three nodes for an hour, and check that they neither grow nor slow down (a quick trial: ENDURANCE_ARGS="--minutes 12 --warm-up-jobs 0")
	@mkdir -p target/bench
	PYTHONPATH=python:bench python3 bench/endurance.py --farfork "$${CARGO_TARGET_DIR:-target}/release/farfork" \
		--json target/bench/endurance.json $(ENDURANCE_ARGS)

soak: setup lint-client setup-trixie setup-sdks setup-harbor guest sandboxes wheel ## run all tests, including the long ones, with full iteration counts, for about two hours for each seed; resumable; writes target/soak/soak.json (SEEDS=1 SOAK_ARGS="--only TEXT")
	@INSPECT='$(INSPECT)' SWE='$(SWE)' MINI_SWE='$(MINI_SWE)' SCHEMATHESIS_VERSION=$(SCHEMATHESIS_VERSION) \
		./deploy/setup.sh inspect swe newest-sdks schemathesis
	./deploy/guest/build.sh python-tests test-debian
	FARFORK_TEST_WHEELS="$(CURDIR)/target/wheel" cargo xtask soak --seeds $(SEEDS) $(SOAK_ARGS)
	@if [ -d /sys/fs/cgroup/memory ] && [ "$$(id -u)" -eq 0 ]; then $(MAKE) --no-print-directory test-kubernetes; else echo "SKIPPED Kubernetes: it needs root and cgroup v1"; fi
	cargo xtask host
	cargo xtask host --linux 6.1
	cargo xtask host --linux 6.1 --minutes 120 -- xtask/host/first-steps.sh "$${CARGO_TARGET_DIR:-target}/debug/farfork" \
		"$${FARFORK_CACHE:-$${XDG_CACHE_HOME:-$$HOME/.cache}/farfork}/guest/current" soft 12
	cargo build --quiet --package farfork --package farfork-bench --features farfork/bench
	@# Row K5 has no budget, and its guest often hangs in QEMU (docs/design/overview.md).
	cargo xtask host -- "$${CARGO_TARGET_DIR:-target}/debug/bench" kvm --cpu kvm --quick --budgets --rows K1,K2,K3,K4
	@if [ -n "$(TERMINAL_BENCH)" ]; then $(MAKE) --no-print-directory terminal-bench; else echo "SKIPPED Terminal-Bench: TERMINAL_BENCH is not set"; fi

terminal-bench: setup setup-deploy setup-sdks setup-harbor guest build ## run real Terminal-Bench tasks with Harbor; resumable; writes target/terminal-bench/report.md (TERMINAL_BENCH=DIRECTORY MIRRORS="HOST...")
	python3 cluster/tests/terminal_bench/run.py "$(TERMINAL_BENCH)" target/terminal-bench $(addprefix --mirror ,$(MIRRORS)) $(TERMINAL_BENCH_ARGS) \
		--farfork "$${CARGO_TARGET_DIR:-target}/release/farfork" --harbor "$${XDG_CACHE_HOME:-$$HOME/.cache}/farfork/harbor/bin/harbor"

verify: lint ## check format, lints, import rules, where unsafe is used, file lengths, links, licences; changes nothing
	cargo fmt --all --check
	cargo xtask verify

lint: lint-builds lint-client ## run clippy on the default build, on the client-only build, and then on all targets and features
	@$(PROGRESS) clippy cargo clippy --workspace --all-targets --all-features -- --deny warnings

# The build that users get. The tests' own build has all packages, targets and features, and is compiled by clippy.
# With --workspace, the benchmarks and the chaos tests would turn on the feature `testing` of the product's crates.
lint-builds: setup-build setup-lint
	@$(PROGRESS) clippy cargo clippy --package farfork -- --deny warnings

lint-client: setup-build setup-lint
	@$(PROGRESS) clippy cargo clippy --package farfork --no-default-features -- --deny warnings

fix: setup-build setup-lint ## format the code and apply clippy's fixes
	@$(PROGRESS) clippy cargo clippy --workspace --all-targets --all-features --fix --allow-dirty --allow-staged
	cargo fmt --all

audit: setup-build ## run cargo-deny: bans, licences, sources, and advisories if their database is reachable
	@command -v cargo-deny >/dev/null || cargo install --locked --version $(DENY_VERSION) cargo-deny
	cargo deny --all-features check bans licenses sources
	@if cargo deny fetch db; then cargo deny --all-features check advisories; \
	else echo "advisories: NOT CHECKED: their database cannot be fetched from here"; fi

fuzz: setup-build ## fuzz every parser of untrusted input for FUZZ_SECONDS each, starting from the corpora in fuzz/corpus
	@FUZZ_SECONDS=$(or $(FUZZ_SECONDS),60) ./fuzz/run.sh
