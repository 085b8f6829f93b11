# The work is done by deploy/setup.sh, deploy/cluster.sh, .ci/stages and bench/run.py.

SHELL := bash
# Sourced by each recipe, because it depends on the tools that setup installs.
WITH_ENV := . deploy/build-env.sh &&

FILE ?= Cargo.lock
STAGES ?= all
PREFIX ?= /usr/local

.PHONY: help setup setup-build build release programs dist install demo test check fix long matrices bench down

# Link-time optimisation takes minutes per binary.
demo test matrices: export CARGO_PROFILE_RELEASE_LTO ?= false

help:
	@echo "make demo [FILE=...]    three name servers, three brokers: send every line, kill leaders, receive, compare"
	@echo "make release            optimised binaries (make build: debug binaries)"
	@echo "make dist               a tarball and a Debian package in dist/"
	@echo "make install [PREFIX=]  installs the programs, systemd units and completions (default: /usr/local)"
	@echo "make test [STAGES=...]  everything that CI runs (stages: $$(bash .ci/stages --list))"
	@echo "make check              formatting, linters, documentation and Rust tests"
	@echo "make fix                formats the code and applies clippy's fixes"
	@echo "make long               long-running tests; resumes after an interruption"
	@echo "make matrices           runs the official clients and rewrites docs/reference/compatibility*.md"
	@echo "make bench [ARGS=...]   measures RaftMQ beside NATS, RocketMQ and Kafka (options: bench/README.md)"
	@echo "make setup              installs the test dependencies, or lists the missing ones"
	@echo "make down               stops the clusters that 'make demo' or deploy/cluster.sh started here"

setup:
	@bash deploy/setup.sh

setup-build:
	@bash deploy/setup.sh --build

build: setup-build
	@$(WITH_ENV) cargo build --workspace --bins --examples --locked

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
	@$(MAKE) --no-print-directory release
	@$(WITH_ENV) bash deploy/cluster.sh demo "$(FILE)" --bin "$$CARGO_TARGET_DIR/release" $(DEMO_ARGS)

test: setup
	@bash .ci/stages $(STAGES)

check: setup
	@bash .ci/stages fmt lint clippy doc unit

fix: setup-build
	cargo fmt --all
	$(WITH_ENV) cargo clippy --workspace --all-targets --features mq-bench/mqbench --fix --allow-dirty --allow-staged -- -D warnings

long: setup
	@bash .ci/stages long

matrices: setup release
	@bash .ci/job matrices

bench: setup-build
	@$(WITH_ENV) cargo build --release --workspace --bins --features mq-bench/mqbench --locked
	@$(WITH_ENV) exec python3 -B bench/run.py $(ARGS)

down:
	@bash deploy/cluster.sh down --dir ./demo-data
	@bash deploy/cluster.sh down --dir ./cluster-data
