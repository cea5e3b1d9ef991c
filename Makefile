# `make help` lists the main targets, marked with `##`. See CONTRIBUTING.md for the others.

SHELL := /bin/bash

# Build output is outside the tree, so that checkouts share it. Cargo.toml describes the profiles.
CACHE := $(HOME)/.cache/orrery
export CARGO_TARGET_DIR ?= $(CACHE)/target
ORRERY := $(CARGO_TARGET_DIR)/release/orrery
# `make quick` copies its binary here, where later cargo builds do not overwrite it.
QUICK_BIN := $(CACHE)/bin/orrery
# The same for `make run`.
RUN_BIN := $(CACHE)/run/orrery
RELEASE := deploy/out/release
PGO := $(CACHE)/pgo
TOOLS := $(CACHE)/tools
DENY := $(TOOLS)/bin/cargo-deny
DEB := $(TOOLS)/bin/cargo-deb
NEXTEST := $(TOOLS)/bin/cargo-nextest

# RocksDB is built separately, unless ROCKSDB_LIB_DIR provides one. Linking that library needs lld, which
# Rust uses by default only on amd64.
OWN_ROCKSDB := $(if $(ROCKSDB_LIB_DIR),,$(filter Linux-x86_64,$(shell uname -s)-$(shell uname -m)))
BUILD_ROCKSDB := deploy/rocksdb/build.sh '$(CACHE)/rocksdb'
# Builds it if `prepare` has found no prebuilt one.
ROCKSDB := $(if $(OWN_ROCKSDB),{ grep -q /prebuilt- .cargo/built.toml || $(BUILD_ROCKSDB) >/dev/null; },true)

# tests/get-go.sh puts Go here if the system's is missing or too old.
export PATH := $(TOOLS)/go/bin:$(PATH)

# The members of `make cluster`, modelled on etcd's Procfile.
CLUSTER := m1=http://127.0.0.1:2380,m2=http://127.0.0.1:22380,m3=http://127.0.0.1:32380
ENDPOINTS := 127.0.0.1:2379,127.0.0.1:22379,127.0.0.1:32379

# Splits a comma-separated list.
comma := ,
split = $(subst $(comma), ,$(1))

.DEFAULT_GOAL := help
.PHONY: help setup prepare optimised run-build build quick run cluster demo compose deb deb-test systemd-test test test-fast test-long rust-tests rust-tests-long
.PHONY: release release-test arm64-test reproducible-test
.PHONY: build-pgo profile check docs deny fuzz simulate simulate-witness simulate-gray simulate-joining simulate-bootstrap simulate-read-modes simulate-batching

help:
	@awk -F ':.*## ' '/^[a-z-]+:.*## / { printf "  make %-12s %s\n", $$1, $$2 }' $(MAKEFILE_LIST)
	@printf '\nSUITE: %s\n       %s\n' '$(PAGE_SUITES)' '$(SMALL_SUITES)'
	@echo 'STEPS: see CONTRIBUTING.md'

setup: prepare ## install the dependencies of builds and tests, including RocksDB
	@missing=(); \
	command -v jq >/dev/null || missing+=(jq); \
	command -v protoc >/dev/null || missing+=(protobuf-compiler); \
	[ -e "$$(dirname "$$(command -v protoc || echo /usr/bin/protoc)")/../include/google/protobuf/descriptor.proto" ] \
	  || [ -n "$$PROTOC_INCLUDE" ] || missing+=(libprotobuf-dev); \
	tests/install-packages.sh "$${missing[@]}"
	@$(ROCKSDB)

prepare:
	@missing=(); \
	command -v c++ >/dev/null || missing+=(g++); \
	command -v git >/dev/null || missing+=(git); \
	command -v curl >/dev/null || missing+=(curl); \
	clang='libclang*([-.0-9]).so*'; shopt -s extglob; \
	compgen -G "/usr/lib/llvm*/lib/$$clang" >/dev/null || compgen -G "/usr/lib*/$$clang" >/dev/null \
	  || compgen -G "/usr/lib/*/$$clang" >/dev/null \
	  || [ -n "$$LIBCLANG_PATH" ] || missing+=(libclang-dev); \
	tests/install-packages.sh "$${missing[@]}"
	@command -v cargo >/dev/null || { \
	  echo "The build needs Rust: install rustup from https://rustup.rs; it installs the" >&2; \
	  echo "version in rust-toolchain.toml." >&2; exit 1; }
	@$(if $(OWN_ROCKSDB),deploy/rocksdb/use.sh '$(CACHE)/rocksdb' '$(CARGO_TARGET_DIR)')
	@tests/share-build.sh '$(CARGO_TARGET_DIR)'

# Does not strip the binary. PGO=0 builds without the stored profile, and PGO_PROFILE=FILE with another.
optimised: prepare
	deploy/build/optimised.sh '$(CACHE)'

# Shares the dependencies of the development build. The binary goes elsewhere, since tests may be running theirs.
# etcdctl is built meanwhile, in a pipeline, because a background job would survive Ctrl-C.
run-build: prepare
	@$(ROCKSDB)
	@GOFLAGS="$$GOFLAGS -p=1" nice -n 19 tests/get-etcdctl.sh $(dir $(RUN_BIN)) >&2 | \
	CARGO_BUILD_BUILD_DIR='$(CARGO_TARGET_DIR)' cargo build --features shared-dependencies --bin orrery \
	  --target-dir '$(CARGO_TARGET_DIR)/run' --config deploy/build/run.toml
	@install -CD $(CARGO_TARGET_DIR)/run/debug/orrery $(RUN_BIN)
	@[ -x $(dir $(RUN_BIN))etcdctl ] || echo 'etcdctl could not be built. Install version 3.6 or later to follow the manual.' >&2

build: optimised ## build the release binary
	@deploy/separate-symbols.sh $(ORRERY)

profile: setup ## record the profile that guides the optimization of releases (45 minutes)
	@tests/get-go.sh >/dev/null
	$(BUILD_SPEED)
	binary=$$(deploy/pgo/instrument.sh $(PGO)) && deploy/pgo/train.sh $(CARGO_TARGET_DIR)/debug/speed $$binary

# Alias for compatibility.
build-pgo: build
	@install -D -t $(PGO) $(ORRERY) $(ORRERY).debug && echo 'built $(PGO)/orrery'

quick: prepare ## build a development binary: rebuilds in seconds, runs several times slower
	@$(ROCKSDB)
	cargo build --features shared-dependencies --bin orrery
	@install -D $(CARGO_TARGET_DIR)/debug/orrery $(QUICK_BIN)

run: run-build ## start one member on 127.0.0.1:2379, with data in default.orrery/
	@echo; echo 'Try, in another terminal:'; \
	echo '  export PATH="$(CACHE)/run:$$PATH"'; \
	echo "  etcdctl put greeting hello"; \
	echo "  etcdctl get greeting"; echo
	@exec $(RUN_BIN)

cluster: run-build ## start three members on loopback; Ctrl-C stops them
	@echo; echo 'Clients at $(ENDPOINTS). Try, in another terminal:'; \
	echo '  export PATH="$(CACHE)/run:$$PATH"'; \
	echo "  etcdctl --endpoints=$(ENDPOINTS) put greeting hello"; \
	echo "  etcdctl --endpoints=$(ENDPOINTS) endpoint status -w table"; echo
	@members=(); \
	trap 'trap - INT TERM HUP EXIT; kill -TERM "$${members[@]}" 2>/dev/null; wait' INT TERM HUP EXIT; \
	for number in 1 2 3; do \
	  port=$$(( number == 1 ? 2379 : number * 10000 + 2379 )); \
	  setsid $(RUN_BIN) --name "m$$number" --data-dir "m$$number.orrery" \
	    --listen-client-urls "http://127.0.0.1:$$port" \
	    --advertise-client-urls "http://127.0.0.1:$$port" \
	    --listen-peer-urls "http://127.0.0.1:$$(( port + 1 ))" \
	    --initial-advertise-peer-urls "http://127.0.0.1:$$(( port + 1 ))" \
	    --initial-cluster '$(CLUSTER)' --initial-cluster-token orrery-loopback & \
	  members+=($$!); \
	done; \
	wait

demo: $(if $(ORRERY_BIN),,run-build) peers ## compare three regions of Orrery and of etcd under the same faults (5 minutes)
	deploy/demo.sh '$(or $(ORRERY_BIN),$(RUN_BIN))' $(PEERS)/etcd deploy/out/demo

compose: ## start three members with mutual TLS in containers
	docker compose -f deploy/compose.yml up --build

deb: optimised $(DEB) ## build the Debian package and its debug symbols in deploy/out/
	deploy/release/share.sh $(ORRERY)
	$(DEB) --no-build --dbgsym --output deploy/out/

# REGISTRY=HOST/PATH is the prefix of the image's names. ARCH=arm64 or amd64 cross-compiles.
release: prepare $(DEB) ## build the tarball, package, image, chart and SBOM of HEAD in deploy/out/release/
	@command -v jq >/dev/null && command -v dpkg-shlibdeps >/dev/null || tests/install-packages.sh jq dpkg-dev
	rm -rf $(RELEASE)
	deploy/release/build.sh $(CACHE)/release $(DEB) $(RELEASE)

# Serves a put and a get from each artifact on a bare Debian, and from `cargo install --git` (root).
release-test: release
	deploy/release/test.sh $(RELEASE)

# The same for arm64: cross-compiled and emulated, unless this is such a machine (root).
arm64-test:
	@$(MAKE) --no-print-directory release-test ARCH=arm64

# Builds the release again from nothing, in other directories, and compares the checksums.
reproducible-test: release
	deploy/release/reproduce.sh $(DEB) $(RELEASE)

# Installs, runs and removes the package in an isolated Debian system (root).
deb-test: deb
	deploy/test-deb.sh deploy/out/orrery_*.deb

# Boots an isolated Debian system and runs a member under systemd (root).
systemd-test: deb
	deploy/test-unit.sh deploy/out/orrery_*.deb $(PEERS)/etcdctl

test: setup ## run the lints and tests that every change must pass
	@tests/everything.sh

test-fast: setup $(NEXTEST) ## run the unit tests and source rules, which start no server
	@tests/fast.sh

test-long: ## run the long tests, which take hours (STEPS=a,b selects some)
	@tests/long.sh $(call split,$(STEPS))

rust-tests: setup $(NEXTEST) ## run the Rust tests (TESTS=... takes a nextest filter)
	$(NEXTEST) nextest run --workspace $(TARGETS) $(if $(TESTS),-E '$(TESTS)')

# Rust tests marked `long`.
rust-tests-long: setup $(NEXTEST)
	$(NEXTEST) nextest run --workspace --profile long --run-ignored only
	PROPTEST_CASES=5000 $(NEXTEST) nextest run --workspace --lib -E 'test(/^bbolt::/)'

check: setup deny ## check formatting, lints, rustdoc, module layers, licences and advisories
	cargo fmt --all --check
	tests/check-shared-dependencies.sh
	tests/check-scripts.sh
	cargo clippy --workspace --all-targets -- -D warnings
	RUSTDOCFLAGS='-D warnings -A rustdoc::private-intra-doc-links' cargo doc --workspace --no-deps --document-private-items
	cargo test --quiet --workspace --test tidy

docs: setup ## regenerate the reference pages for flags, commands and metrics, and the benchmark tables and plots
	ORRERY_UPDATE_DOCS=1 cargo test --workspace --test processes reference::

# Checks the licences, sources and security advisories of dependencies.
deny: setup $(DENY)
	$(DENY) --log-level error check --hide-inclusion-graph bans licenses sources
	@if $(DENY) fetch db >/dev/null 2>&1; then $(DENY) check advisories; \
	else echo 'SKIPPED advisories: cannot fetch the advisory database'; fi

# Tools are shared between checkouts. Optimizing them would take longer than they ever run.
INSTALL := env -u CARGO_TARGET_DIR CARGO_PROFILE_DEV_DEBUG=0 cargo install --debug --quiet --locked --root $(TOOLS)

$(DENY):
	deploy/build/prebuilt.sh $(@D) $(@F) || $(INSTALL) cargo-deny@0.19.0

$(NEXTEST):
	deploy/build/prebuilt.sh $(@D) $(@F) || $(INSTALL) --no-default-features --features default-no-update cargo-nextest@0.9.132

$(DEB):
	$(INSTALL) cargo-deb@3.8.0

# Fuzzes each decoder (SECONDS_EACH=300).
fuzz: setup
	@SECONDS_EACH='$(or $(SECONDS_EACH),300)' fuzz/run

# Optimization for runs long enough to justify minutes of compilation. It also covers generic code, such as
# tokio's, which is compiled with the crate that instantiates it. Functions are inlined only within a codegen unit.
OPTIMISED := $(foreach crate,orrery $(addprefix orrery-,base raft-log storage store state-machine watch-hub raft node member),\
  $(foreach setting,opt-level=2 codegen-units=1 incremental=false debug=false,--config profile.dev.package.$(crate).$(setting)))

# Deterministic simulation of three members with faults, from many seeds (SEEDS=2000) or one (SEED=7).
# WITNESS=1 makes one member a witness; with JOIN=1, one loses its disk and rejoins; with GRAY=1, one is degraded
# for the whole run, and liveness is checked. MODE=leader-lease or commit-wait selects a read mode.
# `--workspace` selects the dependency features of `make test`, so the dependencies are not built again.
simulate: setup
	ORRERY_SIM_SEED='$(SEED)' ORRERY_SIM_SEEDS='$(or $(SEEDS),2000)' \
	  cargo test $(OPTIMISED) --workspace --test simulation -- --nocapture $(if $(WITNESS),with_witness,$(if $(JOIN),with_rejoin,$(if $(GRAY),with_gray_failure,$(if $(MODE),with_$(subst -,_,$(MODE)),three_members))))

simulate-witness:
	@$(MAKE) --no-print-directory simulate WITNESS=1

simulate-read-modes:
	@$(MAKE) --no-print-directory simulate MODE=leader-lease
	@$(MAKE) --no-print-directory simulate MODE=commit-wait

# Whatever the load, the leader holds concurrent proposals for long, and members defer their writes to RocksDB.
simulate-batching: setup
	ORRERY_SIM_SEED='$(SEED)' ORRERY_SIM_SEEDS='$(or $(SEEDS),300)' \
	  cargo test $(OPTIMISED) --workspace --test simulation -- --nocapture --ignored with_held_proposals

simulate-gray:
	@$(MAKE) --no-print-directory simulate GRAY=1 SEEDS=$(or $(SEEDS),300)

# Bootstrap with --members under wiped disks and partitions, and the detection of two deliberate bugs.
simulate-bootstrap: setup
	ORRERY_SIM_SEED='$(SEED)' ORRERY_SIM_SEEDS='$(or $(SEEDS),5000)' \
	  cargo test --workspace --test simulation -- --nocapture during_bootstrap
	for bug in silence_taken_for_empty bootstrap_without_agreement; do \
	  cargo test --workspace --test simulation -- --nocapture --ignored detects_$$bug || exit; done

simulate-joining:
	@$(MAKE) --no-print-directory simulate JOIN=1 SEEDS=$(or $(SEEDS),5000)

include tests/tests.mk tests/kubernetes/kubernetes.mk benches/benches.mk
