# Two commands do everything on a Debian machine with Rust and make: `make demo` and `make test`.
# Both install what they need (scripts/deps.sh), say so, and fetch or build RocksDB once into a cache outside the checkout.

SHELL := /bin/bash
.SHELLFLAGS := -euo pipefail -c
.ONESHELL:
.SILENT:
.PHONY: help demo test test-system lint build binary install deb rpm bench eval jepsen mutants upgrade-test deps-build deps-test deps-lint
.PHONY: image csi-binaries test-kubernetes bench-kubernetes test-vm test-package test-only deps-system bench-binaries
.PHONY: test-long test-libraries test-proxmox bench-proxmox packaged-binary

export CARGO_TARGET_DIR ?= $(or $(TIDEWATER_CACHE),$(or $(XDG_CACHE_HOME),$(HOME)/.cache)/tidewater)/target

PREFIX ?= /usr/local

# Data of the demo and of tests must lie on a disk; Debian 13 has /tmp in memory.
ifeq ($(TMPDIR)$(shell stat -f -c %T /tmp),tmpfs)
export TMPDIR := /var/tmp
endif

# Points the build at the cached RocksDB. An assignment, so that a failure stops the recipe.
rocksdb = rocksdb="$$(scripts/rocksdb.sh)"; eval "$$rocksdb"

# Builds `tidewater` and the given programs. Selecting the workspace gives every target the same features, and so one build.
# The simulator is excluded, because it would compile tokio's test clock into the product.
release = $(rocksdb); cargo build --release --workspace --exclude tidewater-sim --locked $(addprefix --bin ,tidewater $(1))

# Packages and benchmarks get the profile-guided build. `packaged` builds `tidewater` and the given programs into $(shipped).
GUIDED ?= yes
ifeq ($(GUIDED),yes)
shipped = $(CARGO_TARGET_DIR)/guided/release
packaged = scripts/deps.sh test; $(rocksdb); scripts/guided-build.sh "$(CARGO_TARGET_DIR)/guided" $(1)
else ifeq ($(GUIDED),no)
shipped = $(CARGO_TARGET_DIR)/release
packaged = $(release)
else
$(error GUIDED must be yes or no)
endif

# The sets of scripts/deps.sh that the quick gate uses.
test_tools = build test package nextest

# The two excluded scripts predate the shellcheck run.
linted_scripts = $(filter-out scripts/deps.sh scripts/rocksdb.sh,$(wildcard scripts/*.sh packaging/scripts/* packaging/tar/* cli/tests/cluster/red_hat/*.sh packaging/libvirt/* packaging/proxmox/*.sh packaging/proxmox/debian/* packaging/proxmox/t/*.sh packaging/helm/*/files/*.sh jepsen/kubernetes/*.sh))

help:
	echo "make demo    build, and watch the planner balance ten volumes, through two faults; 3 minutes once built"
	echo "make test    the quick gate: in-process tests, and an end-to-end test of each feature; 3 to 5 minutes once built"
	echo "make test-only TEST=NAME  the tests whose names contain NAME, on the same build; one crate: CRATE=meta"
	echo "make test-system  the rolling upgrade, the other cluster tests, and short simulations and searches; 15 to 30 minutes, best as root"
	echo "make test-long  the long simulations, searches, fault runs and cluster tests, which CI omits; about 40 minutes, as root"
	echo "make lint    formatting, clippy, unused dependencies, licences and advisories"
	echo "make build   release build of the tidewater binary"
	echo "make install install the binary, the C library, manual pages and completions under PREFIX (/usr/local), and the libvirt hook"
	echo "make deb     build the Debian packages: Tidewater with systemd units, and its Proxmox VE plugin"
	echo "make rpm     build the package for Red Hat 9 and its relatives, and a tar archive of the same files"
	echo "            packages are profile-guided, which needs root and two builds; for the ordinary build, add GUIDED=no"
	echo "make image   build a container image archive for Kubernetes, without Docker; to name it: make image IMAGE=NAME:TAG"
	echo "make test-kubernetes  the Helm chart and the CSI driver on three nodes, as root; one part: ARGS=test_volumes"
	echo "make test-vm guests under QEMU and two libvirt daemons, as root; about 15 minutes, and one build of the last release"
	echo "make test-proxmox  the Proxmox VE plugin with a guest, as root; with Proxmox's own library: PROXMOX=DIRECTORY"
	echo "make test-package  install, reboot, upgrade and remove the Debian package under systemd, as root; one part: ARGS=fresh-roles"
	echo "make test-libraries  the Rust library from a git URL and the Python wheel, outside the checkout; compiles the client twice"
	echo "make jepsen  fresh seeds and the standard fault tests, about 90 minutes, as root; shorter: make jepsen ARGS='--seconds 300'"
	echo "make mutants bugs planted on purpose, each with the tests that catch it; about an hour"
	echo "make upgrade-test  a rolling upgrade from the last release, under load"
	echo "make bench   the tables of docs/results.md, about 90 minutes; all of it short: make bench ARGS=--quick"
	echo "make bench-NAME  one feature's benchmark; docs/results.md has the names"
	echo "make eval    forecast accuracy on the traces in ./traces or TRACES; docs/guides/replay.md has their sources"

deps-build:
	scripts/deps.sh build

deps-test:
	scripts/deps.sh $(test_tools)

deps-system:
	scripts/deps.sh $(test_tools) system browser rpm

deps-lint:
	scripts/deps.sh build lint deny machete helm ruff mypy cbindgen

build binary: deps-build
	$(call release)

packaged-binary: deps-build
	$(call packaged)

# The tests have the same features and profile, so they reuse all that the demo has compiled.
demo:
	scripts/announce.sh "On two cores, the first build takes 6 to 12 minutes, and the demo 3." build
	scripts/deps.sh build
	$(rocksdb)
	cargo build --workspace --locked --bin tidewater
	exec "$(CARGO_TARGET_DIR)/debug/tidewater" demo $(ARGS)

install: binary
	scripts/deps.sh package
	scripts/install.sh "$(CARGO_TARGET_DIR)/release/tidewater" "$(DESTDIR)$(PREFIX)"
	scripts/install-hook.sh "$(PREFIX)" "$(DESTDIR)"
	if [ -z "$(DESTDIR)" ] && [ "$$(id -u)" = 0 ]; then /sbin/ldconfig; fi

deb: packaged-binary
	scripts/deps.sh package
	scripts/deb.sh "$(shipped)/tidewater" "$(CARGO_TARGET_DIR)/debian"
	scripts/deb-proxmox.sh "$(shipped)/tidewater" "$(CARGO_TARGET_DIR)/debian"

rpm: packaged-binary
	scripts/deps.sh package rpm
	scripts/rpm.sh "$(shipped)/tidewater" "$(CARGO_TARGET_DIR)/rpm"

test-package: packaged-binary
	scripts/deps.sh package container rpm
	exec scripts/package-test.sh "$(shipped)/tidewater" $(ARGS)

csi-binaries: deps-build
	$(call packaged,tidewater-csi)

image: csi-binaries
	scripts/deps.sh package image
	scripts/image.sh "$(shipped)" "$(CARGO_TARGET_DIR)/image/tidewater.tar" $(IMAGE)

test-kubernetes bench-kubernetes: %-kubernetes: csi-binaries
	scripts/deps.sh package image kubernetes
	exec jepsen/kubernetes/run.sh "$(shipped)" $* $(ARGS)

# .config/nextest.toml lists the quick gate. Nextest cannot run doctests, so `cargo test` selects them by the file
# name in theirs; `--doc` would also run rustdoc on every crate that has none.
test:
	scripts/announce.sh "On two cores, the first build takes 13 to 25 minutes, or half that after make demo, and the tests 3 to 5." $(test_tools)
	scripts/deps.sh $(test_tools)
	$(rocksdb)
	cargo test --workspace --locked --no-run
	cargo nextest list --workspace --locked --run-ignored all --color never |
	  scripts/check_filters.py .config/nextest.toml .config/long-tests Makefile jepsen/mutants/*.patch
	cargo test --workspace --locked --quiet -- .rs | grep -vE '^(running 0 tests|test result: ok. 0 passed|$$)'
	exec scripts/test.sh --profile quick $(ARGS)

test-only: deps-test
	$(if $(TEST)$(CRATE)$(ARGS),,$(error name the tests to run, as in: make test-only TEST=rule_6))
	$(rocksdb)
	exec scripts/test.sh $(if $(CRATE),-E 'package(tidewater-$(CRATE:tidewater-%=%))') $(TEST) $(ARGS)

long_runs = $(shell grep '^test' .config/long-tests | paste -sd '|')

test-system: deps-system
	$(rocksdb)
	$(if $(ARGS),,cargo test --workspace --locked --no-run --quiet)
	$(if $(ARGS),,scripts/upgrade-test.sh "$(CARGO_TARGET_DIR)/debug/tidewater")
	exec scripts/test.sh --profile quick --ignore-default-filter -E 'not (default() | $(long_runs))' $(ARGS)

test-long: deps-system
	$(rocksdb)
	exec scripts/test.sh -E '$(long_runs)' $(ARGS)

# The tests unpack QEMU, libvirt and a kernel into the cache. `make jepsen` runs them too.
test-vm: deps-test
	$(rocksdb)
	exec scripts/test.sh --run-ignored all -E 'test(/^(virtual_machine|guests)::/)' $(ARGS)

test-libraries: deps-test
	scripts/deps.sh wheel
	$(rocksdb)
	exec scripts/test.sh --run-ignored all -E 'test(/^libraries::/)' $(ARGS)

# PROXMOX may name a directory with checkouts of pve-storage and pve-common, which replace the tests' stand-ins.
with_proxmox = $(if $(PROXMOX),scripts/deps.sh proxmox; export TIDEWATER_PROXMOX_SOURCES="$(abspath $(PROXMOX))")

test-proxmox: deps-test
	$(rocksdb)
	$(with_proxmox)
	exec scripts/test.sh --run-ignored all -E 'test(/^proxmox::/)' $(ARGS)

bench-proxmox: packaged-binary
	scripts/deps.sh test
	$(with_proxmox)
	PATH="$(shipped):$$PATH" exec unshare --net perl packaging/proxmox/t/bench.pl

lint: deps-lint
	$(rocksdb)
	shellcheck $(linted_scripts)
	perlcritic --quiet --profile packaging/proxmox/perlcriticrc packaging/proxmox/{lib,t}
	scripts/lint-console.sh
	scripts/lint-kubernetes.sh
	scripts/lint-libraries.sh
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

bench-binaries: deps-build
	$(call packaged,tidewater-bench)

# Ceph is installed only for a run that compares with it.
bench: bench-binaries
	scripts/deps.sh build test $(if $(findstring --only,$(ARGS)),$(findstring ceph,$(ARGS)),ceph)
	$(if $(ARGS),,"$(shipped)/tidewater-bench" scale)
	$(if $(ARGS),,"$(shipped)/tidewater-bench" states)
	$(if $(ARGS),,if [ "$$(id -u)" = 0 ]; then "$(shipped)/tidewater-bench" mount; fi)
	$(if $(ARGS),,if [ "$$(id -u)" = 0 ]; then "$(shipped)/tidewater-bench" hosts; fi)
	exec "$(shipped)/tidewater-bench" $(ARGS)

# One feature's benchmark, such as `make bench-migration`: benches/src/features/NAME.rs.
bench-%: bench-binaries
	scripts/deps.sh build test $(filter cost,$*) $(if $(filter bindings,$*),package libnbd) $(if $(filter --ceph,$(ARGS)),ceph) $(if $(filter console,$*),browser) $(if $(filter failover,$*),system)
	exec "$(shipped)/tidewater-bench" $* $(ARGS)

TRACES ?= traces
.PHONY: eval-traces
eval-traces:
	scripts/eval.sh --check "$(TRACES)"

eval: eval-traces build
	exec scripts/eval.sh "$(CARGO_TARGET_DIR)/release/tidewater" "$(TRACES)" $(ARGS)

# The tests that a fresh seed changes: unit tests, for their properties, and those that call `testing::seed`.
seeded_tests = kind(lib) | binary(frames) | test(chosen_seeds_) | test(saturated_links_) | test(stuck_volumes_) | test(holders_never_write_together) \
  | test(/^(cluster|crash|database|full|large_writes|snapshot)::/)
# The ignored tests that `make jepsen` runs.
long_tests = test(/^(setup|failover|demo|during_restore|red_hat|guests|holders|iscsi|virtual_machine)::/) | test(fresh_seeds_)

jepsen: deps-system
	$(call packaged,tidewater-jepsen)
	export TIDEWATER_SEED=$${TIDEWATER_SEED:-$$SRANDOM}
	export PROPTEST_RNG_SEED=$$TIDEWATER_SEED
	$(if $(ARGS),,echo "TIDEWATER_SEED=$$TIDEWATER_SEED"; scripts/test.sh -E '$(seeded_tests) | $(long_runs)')
	$(if $(ARGS),,cargo nextest run --workspace --locked --run-ignored only --test-threads 1 -E '$(long_tests)')
	exec "$(shipped)/tidewater-jepsen" matrix $(ARGS)

upgrade-test: packaged-binary
	scripts/deps.sh $(test_tools)
	$(rocksdb)
	scripts/upgrade-test.sh "$(shipped)/tidewater"
	exec scripts/test.sh --run-ignored only -E 'test(traffic_passes_between_releases)'

# The simulator's ignored tests are its own planted bugs.
mutants: deps-system
	$(rocksdb)
	$(if $(ARGS),,scripts/test.sh --run-ignored only -E 'package(tidewater-sim) & not test(fresh_seeds_)')
	exec jepsen/mutants/run.sh $(ARGS)
