# Everything that is done with this repository is a target here; `make` lists them.

SHELL := /bin/bash

# Outside the tree, so that clones share what is built. `release` is what people run, `debug` what is being
# worked on and tested: Cargo.toml says how they differ.
CACHE := $(HOME)/.cache/orrery
export CARGO_TARGET_DIR ?= $(CACHE)/target
ORRERY := $(CARGO_TARGET_DIR)/release/orrery
# What `make quick` makes: what tests run, where nobody builds another one under its feet.
QUICK_BIN := $(CACHE)/bin/orrery
TOOLS := $(CACHE)/tools
DENY := $(TOOLS)/bin/cargo-deny
DEB := $(TOOLS)/bin/cargo-deb
NEXTEST := $(TOOLS)/bin/cargo-nextest

# RocksDB is built by itself, unless somebody has another.
OWN_ROCKSDB := $(if $(ROCKSDB_LIB_DIR),,$(filter Linux,$(shell uname -s)))
ROCKSDB := $(if $(OWN_ROCKSDB),deploy/rocksdb/build.sh '$(CACHE)/rocksdb' >/dev/null,true)

# The three members of `make cluster`, as etcd's own Procfile has them.
CLUSTER := m1=http://127.0.0.1:2380,m2=http://127.0.0.1:22380,m3=http://127.0.0.1:32380
ENDPOINTS := 127.0.0.1:2379,127.0.0.1:22379,127.0.0.1:32379

.DEFAULT_GOAL := help
.PHONY: help setup prepare optimised build quick run cluster compose deb deb-test unit-test test test-long rust-tests rust-tests-long
.PHONY: check deny fuzz simulate simulate-witness simulate-joining

help: ## list the targets
	@awk -F ':.*## ' '/^[a-z-]+:.*## / { printf "  make %-26s %s\n", $$1, $$2 }' $(MAKEFILE_LIST)

setup: prepare ## install what the build needs and is missing
	@$(ROCKSDB)

prepare:
	@missing=(); \
	command -v c++ >/dev/null || missing+=(g++); \
	command -v git >/dev/null || missing+=(git); \
	command -v curl >/dev/null || missing+=(curl); \
	command -v protoc >/dev/null || missing+=(protobuf-compiler); \
	[ -e "$$(dirname "$$(command -v protoc || echo /usr/bin/protoc)")/../include/google/protobuf/descriptor.proto" ] \
	  || [ -n "$$PROTOC_INCLUDE" ] || missing+=(libprotobuf-dev); \
	clang='libclang*([-.0-9]).so*'; shopt -s extglob; \
	compgen -G "/usr/lib/llvm*/lib/$$clang" >/dev/null || compgen -G "/usr/lib*/$$clang" >/dev/null \
	  || compgen -G "/usr/lib/*/$$clang" >/dev/null \
	  || [ -n "$$LIBCLANG_PATH" ] || missing+=(libclang-dev); \
	tests/install-packages.sh "$${missing[@]}"
	@command -v cargo >/dev/null || { \
	  echo "The build needs Rust: install rustup from https://rustup.rs; it then takes the" >&2; \
	  echo "release that rust-toolchain.toml names." >&2; exit 1; }
	@$(if $(OWN_ROCKSDB),deploy/rocksdb/use.sh '$(CACHE)/rocksdb' '$(CARGO_TARGET_DIR)')
	@tests/share-build.sh '$(CARGO_TARGET_DIR)'

# Builds the library with these flags, and RocksDB beside it: most of ours has use for one core only.
with-rocksdb = $(ROCKSDB) & rocksdb=$$!; cargo build $(1) -p orrery-server -p orrery-tools; built=$$?; wait $$rocksdb && exit $$built

# Leaves the symbols in the binary, so that a second `make run` starts at once.
optimised: prepare
	@$(call with-rocksdb,--release)
	cargo build --release --bin orrery

build: optimised ## build the binary that people run
	@deploy/separate-symbols.sh $(ORRERY)

quick: prepare ## build an unoptimised binary for development; it rebuilds in seconds and is several times slower
	@$(call with-rocksdb)
	cargo build --bin orrery
	@install -D $(CARGO_TARGET_DIR)/debug/orrery $(QUICK_BIN)

run: optimised ## start one member on 127.0.0.1:2379, with its data in default.orrery/
	@etcdctl=$$(tests/find-etcdctl.sh); echo; echo 'Try, in another terminal:'; \
	echo "  $$etcdctl put greeting hello"; \
	echo "  $$etcdctl get greeting"; echo
	@exec $(ORRERY)

cluster: optimised ## start three members on loopback; Ctrl-C stops them all
	@etcdctl=$$(tests/find-etcdctl.sh); echo; echo 'Clients at $(ENDPOINTS). Try, in another terminal:'; \
	echo "  $$etcdctl --endpoints=$(ENDPOINTS) put greeting hello"; \
	echo "  $$etcdctl --endpoints=$(ENDPOINTS) endpoint status -w table"; echo
	@members=(); \
	trap 'trap - INT TERM HUP EXIT; kill -TERM "$${members[@]}" 2>/dev/null; wait' INT TERM HUP EXIT; \
	for number in 1 2 3; do \
	  port=$$(( number == 1 ? 2379 : number * 10000 + 2379 )); \
	  setsid $(ORRERY) --name "m$$number" --data-dir "m$$number.orrery" \
	    --listen-client-urls "http://127.0.0.1:$$port" \
	    --advertise-client-urls "http://127.0.0.1:$$port" \
	    --listen-peer-urls "http://127.0.0.1:$$(( port + 1 ))" \
	    --initial-advertise-peer-urls "http://127.0.0.1:$$(( port + 1 ))" \
	    --initial-cluster '$(CLUSTER)' --initial-cluster-token orrery-loopback & \
	  members+=($$!); \
	done; \
	wait

compose: ## start three members with mutual TLS in containers
	docker compose -f deploy/compose.yml up --build

deb: setup $(DEB) ## make a Debian package in deploy/out/, and one with the symbols for crash reports
	cargo build --release --bin orrery
	$(DEB) --no-build --dbgsym --output deploy/out/

deb-test: deb ## install that package in a Debian of its own, run it, remove it (root)
	deploy/test-deb.sh deploy/out/orrery_*.deb

unit-test: deb ## have systemd run a member, in a Debian of its own that it boots (root)
	deploy/test-unit.sh deploy/out/orrery_*.deb $(PEERS)/etcdctl

test: setup ## what every change must pass: check, then tests; prints how long each step took
	@tests/everything.sh

test-long: setup ## what takes hours, before something is called done; writes tests/LONG.md (STEPS=... for some)
	@tests/long.sh $(STEPS)

rust-tests: setup $(NEXTEST) ## the tests in Rust (TESTS=... for some, as nextest's filters have them)
	$(NEXTEST) nextest run --workspace $(if $(TESTS),-E '$(TESTS)')

rust-tests-long: setup $(NEXTEST) ## those of them that are marked `long`
	$(NEXTEST) nextest run --workspace --profile long --run-ignored only
	PROPTEST_CASES=5000 $(NEXTEST) nextest run --workspace --lib -E 'test(/^bbolt::/)'

check: setup deny ## formatting, lints, documentation, house rules, licences and advisories
	cargo fmt --all --check
	cargo fmt --manifest-path fuzz/Cargo.toml --check
	tests/check-scripts.sh
	cargo clippy --workspace --all-targets -- -D warnings
	RUSTDOCFLAGS='-D warnings -A rustdoc::private-intra-doc-links' cargo doc --workspace --no-deps --document-private-items
	cargo test --quiet --test tidy

deny: setup $(DENY) ## what may be depended on: licences, sources, and the database of advisories
	$(DENY) --log-level error check --hide-inclusion-graph bans licenses sources
	@if $(DENY) fetch db >/dev/null 2>&1; then $(DENY) check advisories; \
	else echo 'SKIPPED advisories: their database cannot be fetched'; fi

# Tools are built once, where clones share them, and not optimised: that would take longer than they ever run.
INSTALL := env -u CARGO_TARGET_DIR CARGO_PROFILE_DEV_DEBUG=0 cargo install --debug --quiet --locked --root $(TOOLS)

$(DENY):
	$(INSTALL) cargo-deny@0.20.2

$(NEXTEST):
	$(INSTALL) --no-default-features --features default-no-update cargo-nextest@0.9.152

$(DEB):
	$(INSTALL) cargo-deb@3.8.0

fuzz: setup ## feed the decoders with garbage, 5 minutes each (SECONDS_EACH=300)
	@SECONDS_EACH='$(or $(SECONDS_EACH),300)' fuzz/run

# For what runs for long enough to repay minutes of compiling. Generic code, such as tokio's, is compiled with the
# crate that uses it.
OPTIMISED := $(foreach crate,orrery orrery-base orrery-server,--config profile.dev.package.$(crate).opt-level=2)

simulate: setup ## three members (WITNESS=1: one of them a witness; JOIN=1: one loses its disk) in one process, with faults, from many seeds (SEEDS=2000) or one (SEED=7)
	ORRERY_SIM_SEED='$(SEED)' ORRERY_SIM_SEEDS='$(or $(SEEDS),2000)' \
	  cargo test $(OPTIMISED) --test simulation -- --nocapture $(if $(WITNESS),with_witness,$(if $(JOIN),with_rejoin,three_members))

simulate-witness:
	@$(MAKE) --no-print-directory simulate WITNESS=1

simulate-joining:
	@$(MAKE) --no-print-directory simulate JOIN=1 SEEDS=$(or $(SEEDS),5000)

include tests/tests.mk
