# What each target does is in its `##` comment; `make help` prints them. All are idempotent.
NEXTEST_VERSION := 0.9.143
DENY_VERSION := 0.20.2
SCHEMATHESIS_VERSION := 4.32.5
ANSIBLE_VERSION := 2.19.15
ANSIBLE_LINT_VERSION := 26.11.0
MDBOOK_VERSION := 0.5.4
RUFF_VERSION := 0.17.8
MYPY_VERSION := 2.5.0
# The pinned SDKs that the gateway is tested with; `make soak` also runs the newest.
SDKS_PYTHON := e2b==2.45.1 e2b-code-interpreter==2.9.1 mcp==2.4.1 pytest==9.2.0
SDKS_NODE := e2b@2.52.0 @e2b/code-interpreter@2.8.0
PYTHON_TOOLS = $${XDG_CACHE_HOME:-$$HOME/.cache}/farfork/python/bin
SEEDS ?= 1
SOAK_ARGS ?=
BENCH_ARGS ?=
CHAOS_ARGS ?=
PROGRESS := ./deploy/progress.sh
CARGO_HOME ?= $(HOME)/.cargo
export PATH := $(CARGO_HOME)/bin:$(PATH)

.DEFAULT_GOAL := help
.PHONY: help demo demo-guest demo-program check test test-deploy docs setup setup-build setup-deploy setup-docs setup-python setup-sdks check-python build guest sandboxes package bench chaos soak verify fix audit fuzz

help: ## this list
	@grep -hE '^[a-z-]+:.*## ' $(MAKEFILE_LIST) | sed -E 's/^([a-z-]+):.*## /\1\t/' | expand -t 14

demo: ## bring up three nodes, warm a Python template on one, run 300 tasks on all, check their sum, leave the cluster running
	@./deploy/look.sh
	@$(MAKE) --no-print-directory setup-build
	@# Side by side: each has times in which it keeps one processor busy, or none.
	@$(MAKE) --no-print-directory --jobs=2 demo-guest demo-program
	@./deploy/demo.sh

# What the demo needs of `guest` and `build`. Their own makes and cargo are not to share two jobs.
demo-guest:
	@env -u MAKEFLAGS ./deploy/guest/build.sh $$(./deploy/look.sh kernel) agent python >/dev/null

demo-program:
	@env -u MAKEFLAGS $(PROGRESS) "compiling farfork" cargo build --profile quick --package farfork
	@# Where a release would be, until there is one.
	@mkdir -p "$${CARGO_TARGET_DIR:-target}/release" && cd "$${CARGO_TARGET_DIR:-target}/release" && \
		{ [ -e farfork ] || ln -sfn ../quick/farfork farfork; }

check: setup check-python ## for each commit, in minutes: format, lints, import rules, tests that need no cluster, and one each of a fork, the jail, a fork on another node, three nodes with a job
	cargo fmt --all --check
	@$(PROGRESS) clippy cargo clippy --workspace --all-targets --all-features -- --deny warnings
	cargo xtask verify
	@cargo xtask test --quick

test: setup setup-deploy setup-sdks guest sandboxes check-python verify ## install what the tests need, then run every check and all but the longest tests (what CI runs)
	@./deploy/guest/build.sh test-debian >/dev/null
	@cargo xtask test

test-deploy: setup setup-deploy guest ## the tests of packages and playbooks alone, on hosts with systemd in namespaces
	cargo nextest run --workspace --all-features -E 'package(farfork) and test(/^(deploy|package)::/)'

docs: setup-docs ## make the manual into a site with search, in target/docs
	@PATH="$${XDG_CACHE_HOME:-$$HOME/.cache}/farfork/mdbook/bin:$$PATH" cargo xtask docs

setup-build: ## install what the build needs (a C compiler, libclang)
	@./deploy/setup.sh build

setup: ## install what the build and the tests need: a C compiler, libclang, cargo-nextest, schemathesis, rpm
	@NEXTEST_VERSION=$(NEXTEST_VERSION) SCHEMATHESIS_VERSION=$(SCHEMATHESIS_VERSION) ./deploy/setup.sh build test package

setup-deploy: ## install what the tests of deployments need: Ansible, and two Debians for hosts, into a cache
	@ANSIBLE_VERSION=$(ANSIBLE_VERSION) ANSIBLE_LINT_VERSION=$(ANSIBLE_LINT_VERSION) ./deploy/setup.sh deploy

setup-python: ## install ruff, mypy, and the SDKs that tests are written against, into a cache
	@PYTHON_TOOLS="ruff==$(RUFF_VERSION) mypy==$(MYPY_VERSION) $(SDKS_PYTHON)" ./deploy/setup.sh python

setup-sdks: setup-python ## install E2B's SDKs for JavaScript, and Node.js
	@SDKS_NODE="$(SDKS_NODE)" ./deploy/setup.sh sdks

check-python: setup-python ## check format, lints and types of what is written in Python
	"$(PYTHON_TOOLS)/ruff" format --check --quiet
	"$(PYTHON_TOOLS)/ruff" check --quiet
	"$(PYTHON_TOOLS)/mypy"

setup-docs: setup-build ## install what makes the manual into a site: mdBook, into a cache
	@MDBOOK_VERSION=$(MDBOOK_VERSION) ./deploy/setup.sh docs

build: setup-build ## build everything, optimised
	@$(PROGRESS) "compiling farfork" cargo build --release --workspace

guest: setup-build ## build kernel, agent and root file systems of Linux guests into a cache (docs/guide/templates.md)
	@./deploy/guest/build.sh

sandboxes: setup-build ## build the root file systems for E2B's SDKs, `sandbox` and `code-interpreter`, into that cache (docs/guide/e2b.md)
	@./deploy/guest/build.sh sandboxes

package: setup-build ## pack farfork, its guests and farfork-chaos into target/package: .deb, .rpm and tar archives, the same to the bit for each commit
	@./deploy/setup.sh package
	FARFORK_VERSION=$$(./deploy/package/build.sh version) $(PROGRESS) "compiling farfork" cargo build --release --package farfork --package farfork-chaos
	@rm -rf target/package
	@release="$${CARGO_TARGET_DIR:-target}/release" && \
		./deploy/package/build.sh "$$release/farfork" "$$(./deploy/guest/build.sh)" target/package "$$release/farfork-chaos"

# Children of `bench remote` touch memory by command. That route is in no program that is installed, hence a directory of its own.
BENCH_FEATURES ?= farfork/bench
# --firecracker PATH --cloud-hypervisor PATH
BENCH_PEERS ?=
BENCH := target/for-bench/release/bench

bench: setup-build ## measure every row of docs/performance.md, local, remote, cluster, Linux and the software CPU, into target/bench (BENCH_ARGS=--quick)
	@mkdir -p target/bench
	$(PROGRESS) "compiling benchmarks" cargo build --release --package farfork --package farfork-bench --package farfork-chaos \
		--features "$(BENCH_FEATURES)" --target-dir target/for-bench
	./deploy/guest/build.sh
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

chaos: setup-build guest ## break a cluster of its own on purpose, round after round, and check that nothing is lost (CHAOS_ARGS="--rounds 100 --seed 7"; docs/chaos.md)
	@$(PROGRESS) "compiling farfork-chaos" cargo build --profile quick --package farfork --package farfork-chaos --features farfork/testing
	@target="$${CARGO_TARGET_DIR:-target}/quick" && \
		"$$target/farfork-chaos" run --new 3 --farfork "$$target/farfork" --report target/chaos $(CHAOS_ARGS)

soak: setup setup-deploy setup-sdks guest sandboxes ## all tests, the long ones too, with their full counts, by seed, resumable; writes target/soak/soak.json (SEEDS=1 SOAK_ARGS="--only TEXT")
	@./deploy/setup.sh newest-sdks
	./deploy/guest/build.sh python-tests test-debian
	cargo xtask soak --seeds $(SEEDS) $(SOAK_ARGS)
	cargo xtask host

verify: setup-build ## check format, lints, import rules, unsafe islands, file lengths, links, licences; changes nothing
	cargo fmt --all --check
	@# First what users build, then all that there is.
	@$(PROGRESS) clippy cargo clippy --workspace -- --deny warnings
	@$(PROGRESS) clippy cargo clippy --workspace --all-targets --all-features -- --deny warnings
	cargo xtask verify

fix: setup-build ## format, and apply what clippy can
	@$(PROGRESS) clippy cargo clippy --workspace --all-targets --all-features --fix --allow-dirty --allow-staged
	cargo fmt --all

audit: setup-build ## cargo-deny: bans, licences, sources, and advisories where their database can be reached
	@command -v cargo-deny >/dev/null || cargo install --locked --version $(DENY_VERSION) cargo-deny
	cargo deny --all-features check bans licenses sources
	@if cargo deny fetch db; then cargo deny --all-features check advisories; \
	else echo "advisories: NOT CHECKED: their database cannot be fetched from here"; fi

fuzz: setup-build ## fuzz every parser of bytes from outside for FUZZ_SECONDS each, starting from the corpora in fuzz/corpus
	@FUZZ_SECONDS=$(or $(FUZZ_SECONDS),60) ./fuzz/run.sh
