# Two commands do everything on a Debian machine with Rust and make: `make demo` and `make test`.
# Both install what they need (scripts/deps.sh), say so, and fetch or build RocksDB once into a cache outside the checkout.

SHELL := /bin/bash
.SHELLFLAGS := -euo pipefail -c
.ONESHELL:
.SILENT:
.PHONY: help demo test test-system lint build binary install deb bench eval jepsen mutants upgrade-test deps-build deps-test deps-lint
.PHONY: image csi-binaries test-kubernetes bench-kubernetes test-vm

export CARGO_TARGET_DIR ?= $(or $(TIDEWATER_CACHE),$(or $(XDG_CACHE_HOME),$(HOME)/.cache)/tidewater)/target

PREFIX ?= /usr/local

# Data of the demo and of tests must lie on a disk; Debian 13 has /tmp in memory.
ifeq ($(TMPDIR)$(shell stat -f -c %T /tmp),tmpfs)
export TMPDIR := /var/tmp
endif

# Points the build at the cached RocksDB. An assignment, so that a failure stops the recipe.
rocksdb = rocksdb="$$(scripts/rocksdb.sh)"; eval "$$rocksdb"

# The two excluded scripts predate the shellcheck run.
linted_scripts = $(filter-out scripts/deps.sh scripts/rocksdb.sh,$(wildcard scripts/*.sh packaging/debian/* packaging/libvirt/* packaging/helm/*/files/*.sh jepsen/kubernetes/*.sh))

help:
	echo "make demo    build, and watch the planner balance ten volumes, through two faults; about 5 minutes"
	echo "make test    the quick gate: in-process tests, and an end-to-end test of each feature; about 5 minutes"
	echo "make test-system  the other cluster tests and the long searches; 20 to 30 minutes, best as root"
	echo "make lint    formatting, clippy, unused dependencies, licences and advisories"
	echo "make build   release build"
	echo "make install install the binary, manual pages and completions under PREFIX (/usr/local), and the libvirt hook"
	echo "make deb     build a Debian package with systemd units"
	echo "make image   build a container image archive for Kubernetes, without Docker; to name it: make image IMAGE=NAME:TAG"
	echo "make test-kubernetes  the Helm chart and the CSI driver on three nodes, as root; one part: ARGS=test_volumes"
	echo "make test-vm guests under QEMU and two libvirt daemons, as root; about 5 minutes"
	echo "make jepsen  fresh seeds and the standard fault tests, about 90 minutes, as root; shorter: make jepsen ARGS='--seconds 300'"
	echo "make mutants bugs planted on purpose, each with the tests that catch it"
	echo "make upgrade-test  Rust API compatibility, and a rolling upgrade from each release under load"
	echo "make bench   the tables of docs/results.md, about 90 minutes; all of it short: make bench ARGS=--quick"
	echo "make bench-NAME  one feature's benchmark; docs/results.md has the names"
	echo "make eval    forecast accuracy on the traces in ./traces or TRACES; docs/guides/replay.md has their sources"

deps-build:
	scripts/deps.sh build

deps-test:
	scripts/deps.sh build test package browser nextest

deps-lint:
	scripts/deps.sh build lint deny machete helm ruff

build: deps-build
	$(rocksdb)
	cargo build --release --workspace --locked

binary: deps-build
	$(rocksdb)
	cargo build --release --workspace --locked --bin tidewater

# The tests turn on this feature. With the same features and profile, they reuse all that the demo has compiled.
demo: deps-build
	$(rocksdb)
	cargo build --workspace --locked --features tokio/test-util --bin tidewater
	exec "$(CARGO_TARGET_DIR)/debug/tidewater" demo $(ARGS)

install: binary
	scripts/deps.sh package
	scripts/install.sh "$(CARGO_TARGET_DIR)/release/tidewater" "$(DESTDIR)$(PREFIX)"
	scripts/install-hook.sh "$(PREFIX)" "$(DESTDIR)"

deb: binary
	scripts/deps.sh package
	scripts/deb.sh "$(CARGO_TARGET_DIR)/release/tidewater" "$(CARGO_TARGET_DIR)/debian"

csi-binaries: deps-build
	$(rocksdb)
	cargo build --release --workspace --locked --bin tidewater --bin tidewater-csi

image: csi-binaries
	scripts/deps.sh package image
	scripts/image.sh "$(CARGO_TARGET_DIR)/release" "$(CARGO_TARGET_DIR)/image/tidewater.tar" $(IMAGE)

test-kubernetes bench-kubernetes: %-kubernetes: csi-binaries
	scripts/deps.sh package image kubernetes
	exec jepsen/kubernetes/run.sh "$(CARGO_TARGET_DIR)/release" $* $(ARGS)

# .config/nextest.toml divides the tests between these two.
test: deps-test
	$(rocksdb)
	cargo test --workspace --locked --doc
	exec scripts/test.sh --profile quick $(ARGS)

test-system: deps-test
	$(rocksdb)
	exec scripts/test.sh --profile quick --ignore-default-filter -E 'not default()' $(ARGS)

# The tests unpack QEMU, libvirt and a kernel into the cache. `make jepsen` runs them too.
test-vm: deps-test
	$(rocksdb)
	exec scripts/test.sh --run-ignored all -E 'test(/^(virtual_machine|guests)::/)' $(ARGS)

lint: deps-lint
	$(rocksdb)
	shellcheck $(linted_scripts)
	scripts/lint-console.sh
	scripts/lint-kubernetes.sh
	cargo fmt --all --check
	cargo clippy --workspace --all-targets --locked -- -D warnings
	if cargo machete --version >/dev/null 2>&1; then
	  cargo machete --with-metadata
	else
	  echo "cargo-machete is not installed: unused dependencies are not checked" \
	    "(cargo install --locked cargo-machete)"
	fi
	if cargo deny --version >/dev/null 2>&1; then
	  cargo deny --workspace check licenses bans sources
	  if cargo deny fetch db; then
	    cargo deny --workspace check advisories
	  else
	    echo "the advisory database cannot be had here: advisories are not checked"
	  fi
	else
	  echo "cargo-deny is not installed: licences and advisories are not checked" \
	    "(cargo install --locked cargo-deny)"
	fi

# Ceph is installed only for a run that compares with it.
bench: build
	scripts/deps.sh build test $(if $(findstring --only,$(ARGS)),$(findstring ceph,$(ARGS)),ceph)
	$(if $(ARGS),,"$(CARGO_TARGET_DIR)/release/tidewater-bench" scale)
	$(if $(ARGS),,if [ "$$(id -u)" = 0 ]; then "$(CARGO_TARGET_DIR)/release/tidewater-bench" mount; fi)
	exec "$(CARGO_TARGET_DIR)/release/tidewater-bench" $(ARGS)

# One feature's benchmark, such as `make bench-migration`: benches/src/features/NAME.rs.
bench-%: build
	scripts/deps.sh build test browser $(filter cost,$*)
	exec "$(CARGO_TARGET_DIR)/release/tidewater-bench" $* $(ARGS)

TRACES ?= traces
.PHONY: eval-traces
eval-traces:
	scripts/eval.sh --check "$(TRACES)"

eval: eval-traces build
	exec scripts/eval.sh "$(CARGO_TARGET_DIR)/release/tidewater" "$(TRACES)" $(ARGS)

# The tests that a fresh seed changes: unit tests, for their properties, and those that call `testing::seed`.
seeded_tests = kind(lib) - test(every_history_) | binary(frames) | test(chosen_seeds_) | test(/^(cluster|crash|database|full|large_writes|snapshot)::/)
# The ignored tests that `make jepsen` runs.
long_tests = test(/^(failover|demo|guests|holders|virtual_machine)::/)

jepsen: build
	scripts/deps.sh build test nextest
	$(rocksdb)
	export TIDEWATER_SEED=$${TIDEWATER_SEED:-$$SRANDOM}
	export PROPTEST_RNG_SEED=$$TIDEWATER_SEED
	$(if $(ARGS),,echo "TIDEWATER_SEED=$$TIDEWATER_SEED"; scripts/test.sh -E '$(seeded_tests)')
	$(if $(ARGS),,cargo nextest run --workspace --locked --run-ignored only --test-threads 1 -E '$(long_tests)')
	exec "$(CARGO_TARGET_DIR)/release/tidewater-jepsen" matrix $(ARGS)

upgrade-test: build
	scripts/deps.sh build test
	$(rocksdb)
	scripts/check-api.sh
	exec scripts/upgrade-test.sh "$(CARGO_TARGET_DIR)/release/tidewater"

mutants: deps-test
	$(rocksdb)
	exec jepsen/mutants/run.sh $(ARGS)
