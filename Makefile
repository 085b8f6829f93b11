# The work is done by deploy/setup.sh, deploy/cluster.sh, .ci/stages and bench/run.py.

SHELL := bash
# Sourced by each recipe, because it depends on the tools that setup installs.
WITH_ENV := . deploy/build-env.sh &&
export RUSTC_WRAPPER ?= $(CURDIR)/deploy/rustc-wrapper

FILE ?= Cargo.lock
PREFIX ?= /usr/local

.PHONY: help setup setup-build build release programs dist install demo demo-migrate test test-all check fix simulate simulate-broker long matrices bench bench-long down

# Link-time optimisation takes minutes per binary.
test test-all matrices: export CARGO_PROFILE_RELEASE_LTO ?= false

help:
	@echo "make demo [FILE=...]    three name servers, three brokers: send every line, kill leaders, receive, compare"
	@echo "make demo-migrate       moves a real RocketMQ and its running applications to RaftMQ; needs JDK 17 and Maven"
	@echo "make release            optimised binaries (make build: debug binaries)"
	@echo "make dist               a tarball, a Debian package and an RPM in dist/"
	@echo "make install [PREFIX=]  installs the programs, systemd units and completions (default: /usr/local)"
	@echo "make test               the Rust tests, the cluster tests and a short fault run; needs no root"
	@echo "make test-all           also linters, official clients, packages and sandboxed faults"
	@echo "make test STAGES=...    only these stages: $$(bash .ci/stages --list)"
	@echo "make check              formatting, linters, documentation and Rust tests"
	@echo "make fix                formats the code and applies clippy's fixes"
	@echo "make simulate [ARGS=]   runs a Raft group under random faults in a deterministic simulation"
	@echo "make simulate-broker    the same for whole clusters, against a model of what their users expect; takes ARGS"
	@echo "make long [PART=]       three parts of up to an hour each: replication, soak, compatibility"
	@echo "make matrices           runs the official clients and rewrites docs/reference/compatibility*.md"
	@echo "make bench [ARGS=...]   measures RaftMQ beside NATS, RocketMQ and Kafka (options: bench/README.md)"
	@echo "make bench-long         measures ten minutes of sustained load, backlogs of 2 and 20 million messages, and kept files"
	@echo "make setup              installs the dependencies of 'make test-all', or lists the missing ones"
	@echo "make down               stops the clusters that 'make demo' or deploy/cluster.sh started here"

setup:
	@bash deploy/setup.sh

setup-build:
	@bash deploy/setup.sh --build

# With an example, cargo selects the same features as for the tests, which then reuse every library.
build: setup-build
	@$(WITH_ENV) cargo build --workspace --bins --example quickstart --locked

release: setup-build
	@$(WITH_ENV) cargo build --release --workspace --bins --locked

# What `dist` and `install` ship.
programs:
	@bash deploy/setup.sh --dist
	@$(WITH_ENV) cargo build --release --workspace --bin mqbroker --bin mqnamesrv --bin mqadmin --locked

dist: programs
	@$(WITH_ENV) deploy/package/dist.sh "$$CARGO_TARGET_DIR/release" dist

install: programs
	@$(WITH_ENV) work=$$(mktemp -d) && trap 'rm -rf "$$work"' EXIT && \
	  deploy/package/stage.sh "$$CARGO_TARGET_DIR/release" "$$work/tree" && "$$work/tree/install.sh" "$(PREFIX)"

# The file is checked first so that a mistake does not cost a build.
demo:
	@[ -r "$(FILE)" ] && [ ! -d "$(FILE)" ] || { echo "error: $(FILE) is not a readable file" >&2; exit 2; }
	@[ -s "$(FILE)" ] || [ ! -f "$(FILE)" ] || { echo "error: $(FILE) is empty; the demo needs at least one line" >&2; exit 2; }
	@$(MAKE) --no-print-directory build
	@$(WITH_ENV) bash deploy/cluster.sh demo "$(FILE)" --bin "$$CARGO_TARGET_DIR/debug" $(DEMO_ARGS)

demo-migrate:
	@for tool in javac mvn python3 ip unshare nsenter; do \
	  PATH=$$PATH:/usr/sbin:/sbin command -v $$tool >/dev/null || { echo "error: the demo needs $$tool" >&2; exit 2; }; done
	@$(MAKE) --no-print-directory build
	@echo "Installing RocketMQ and its clients from Maven, unless they are cached"
	@$(WITH_ENV) tests/migration/run.sh "$$CARGO_TARGET_DIR/debug" demo

# .ci/stages runs the setup that its stages need.
test:
	@bash .ci/stages $(or $(STAGES),basic)

test-all:
	@bash .ci/stages $(or $(STAGES),all)

check:
	@bash .ci/stages fmt lint clippy doc doctest crates unit

fix: setup-build
	cargo fmt --all
	$(WITH_ENV) cargo clippy --workspace --all-targets --features mq-bench/mqbench --fix --allow-dirty --allow-staged -- -D warnings

simulate: setup-build
	@$(WITH_ENV) cargo build --workspace --example mqsim --locked
	@$(WITH_ENV) exec "$$CARGO_TARGET_DIR/debug/examples/mqsim" $(or $(ARGS),search --time-limit 1m)

simulate-broker: setup-build
	@$(WITH_ENV) cargo build --profile simulation --package mq-sim --example mqsim --locked
	@$(WITH_ENV) exec "$$CARGO_TARGET_DIR/simulation/examples/mqsim" $(or $(ARGS),search --time-limit 1m) $(if $(filter operations,$(ARGS)),,--broker)

long:
	@bash .ci/stages long$(if $(PART),-$(PART))

matrices: setup release
	@bash .ci/job matrices

bench bench-long: setup-build
	@$(WITH_ENV) cargo build --release --workspace --bins --features mq-bench/mqbench --locked
	@$(WITH_ENV) exec python3 -B bench/$(if $(filter bench,$@),run,long_runs).py $(ARGS)

down:
	@bash deploy/cluster.sh down --dir ./demo-data
	@bash deploy/cluster.sh down --dir ./cluster-data
