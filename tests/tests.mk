# Tests of real processes. Included by the Makefile.
#
# ORRERY_BIN: the server to test instead of cargo's build; it can be a real etcd.
# ORRERY_FAULT_ROUNDS: the number of repetitions of each fault.
# ETCD: the etcd binary to compare with, instead of the one built by `make peers`.

PEERS = $$(tests/interop/build-peers.sh)
GO_TEST = $(CURDIR)/tests/go-test.sh
PROCESSES = cargo test --test processes --
# The release build, for benchmarks and packaging tests.
SHIPPED_BIN = $${ORRERY_BIN:-$$($(MAKE) --no-print-directory build >&2 && echo $(ORRERY))}
# Built together with the tests, which enable dependency features, to avoid a second build.
TESTED_BIN = $${ORRERY_BIN:-$$(tests/share-build.sh '$(CARGO_TARGET_DIR)' \
	&& cargo test --quiet --no-run --test tidy >&2 && echo $(CARGO_TARGET_DIR)/debug/orrery)}

# Without Go, the tests that need etcd report that they are skipped.
CONFORMANCE = ETCD=$${ETCD:-$$(peers=$(PEERS) && echo $$peers/etcd)} \
	$(PROCESSES) --include-ignored --nocapture

BY_CARGO = conformance conformance-fuzz golden prometheus-test \
	cluster-tests cluster-tests-etcd fault-rounds big-restart
.PHONY: $(BY_CARGO) peers go-check go-helpers interop interop-older manual-test recovery recovery-broken
.PHONY: formats-test advice-test upgrade-test runbook-test web-ui-test helm-test encryption-kills
.PHONY: many-leases memory-limit clients suites jetcd etcd-suite compose-test compose-up-test compose-kubernetes-test
$(BY_CARGO): setup

# Builds the reference etcd (1 minute, then cached).
peers:
	@tests/get-go.sh >/dev/null
	@tests/interop/build-peers.sh

# Checks formatting and lints of the Go code.
# Skips the `kubernetes` package, which contains only imports and takes 10 minutes to compile.
go-check:
	@diff=$$("$$(go env -C tests GOROOT)/bin/gofmt" -d tests 2>&1) && [ -z "$$diff" ] || { echo "$$diff" >&2; exit 1; }
	cd tests && packages=$$(go list ./... | grep -v '/kubernetes$$') && go vet $$packages

# Unit tests of the Go load generators and mocks.
go-helpers:
	peers=$(PEERS) && server=$$(realpath $(TESTED_BIN)) && cd tests && ETCD=$$peers/etcd ORRERY_BIN=$$server \
		$(GO_TEST) -count=1 ./gray ./members ./objects ./paired ./kubernetes/load ./kubernetes/plane ./kubernetes/scenario

# Go clientv3, etcdctl, and migration from and to etcd.
interop:
	peers=$(PEERS) && server=$$(realpath $(TESTED_BIN)) && cd tests/interop \
		&& ETCD=$$peers/etcd ETCDCTL=$$peers/etcdctl ORRERY_BIN=$$server $(GO_TEST) -count=1 -parallel 4 -timeout 40m ./...

# The web UI in Chromium: light and dark, phone to desktop (SCREENSHOTS=DIR keeps the images).
web-ui-test:
	peers=$(PEERS) && server=$(TESTED_BIN) && tests/interop/web-ui.sh "$$server" "$$peers"

# The Helm chart under a real kubelet (root; ARGS=-test.run=Lifecycle; see tests/helm/run.sh).
helm-test:
	server=$(SHIPPED_BIN) && tests/helm/run.sh "$$server" $(ARGS)

# Live and offline migration from etcd 3.4, 3.5 and 3.6.
interop-older:
	peers=$(PEERS) && server=$(TESTED_BIN) && tests/interop/older.sh $$server $$peers \
		&& tests/interop/older.sh $$server $$peers 20

manual-test: ## run the commands in the manual (PAGES=operate/backup selects pages)
	peers=$(PEERS) && server=$(TESTED_BIN) && tests/manual/run.sh "$$server" "$$peers" $(PAGES)

# Opens data that the released builds wrote; see tests/fixtures/data/README.md.
formats-test:
	@$(MAKE) --no-print-directory manual-test PAGES='$(patsubst tests/manual/%.sh,%,$(wildcard tests/manual/formats/*.sh))'

# Causes each finding of `orrery status`, and follows its advice (SCENARIOS=quota).
advice-test:
	peers=$(PEERS) && server=$(TESTED_BIN) && tests/manual/run-scenarios.sh advice "$$server" "$$peers" $(SCENARIOS)

# Upgrades a cluster of each release under load, and restores its backup (SCENARIOS=0.2.0).
upgrade-test:
	peers=$(PEERS) && server=$(TESTED_BIN) && tests/manual/run-scenarios.sh upgrade "$$server" "$$peers" $(SCENARIOS)

# The recovery and maintenance pages with --members, TLS, authentication and encryption.
runbook-test:
	@VARIANT=production $(MAKE) --no-print-directory manual-test \
		PAGES='$(or $(PAGES),$(wildcard docs/recover/*.md) operate/maintenance operate/backup operate/status operate/rolling-upgrade)'

RECOVERY = peers=$(PEERS) && server=$$(realpath $(TESTED_BIN)) && cargo build --quiet -p orrery-clockshim && cd tests/recovery \
	&& ETCD=$$peers/etcd ORRERY_BIN=$$server CLOCK_SHIM=$(CARGO_TARGET_DIR)/debug/liborrery_clockshim.so \
	SEEDS=$(or $(SEEDS),500) $(GO_TEST) -count=1 -parallel 6 -timeout 5h

# Backup, undo, joins and migration under faults, checked against a model (SEEDS=500, SEED=1, FAVOUR=step).
recovery:
	$(RECOVERY) -run TestEachCommand

# Checks that the recovery test detects six deliberate bugs.
recovery-broken:
	$(RECOVERY) -run TestBrokenBuilds

# Kills members during conversions, rotations, snapshots and restore tests, and searches their files (KILLS=100).
encryption-kills:
	server=$$(realpath $(TESTED_BIN)) && cd tests/interop && ENCRYPTION_KILLS=$(or $(KILLS),100) ORRERY_BIN=$$server \
		$(GO_TEST) -count=1 -v -timeout 60m -run NoKillLoses .

# 100,000 leases and 100,000 watches on one connection, across a leader failure.
many-leases:
	peers=$(PEERS) && server=$$(realpath $(SHIPPED_BIN)) && cd tests/interop && ORRERY_MANY=100000 \
		ETCD=$$peers/etcd ETCDCTL=$$peers/etcdctl ORRERY_BIN=$$server $(GO_TEST) -count=1 -v -timeout 20m -run ManyLeasesAndWatches .

# Three members, each limited to 256 MiB, serve 1 million keys under load (root).
memory-limit: setup
	server=$$(realpath $(SHIPPED_BIN)) && ORRERY_BIN=$$server ORRERY_MEMORY_KEYS=1000000 \
		cargo test --workspace --test processes -- --nocapture cluster::memory::limited

# Go, Python, Node and Java clients with every endpoint form, compared with etcd (CLIENTS=go).
clients:
	peers=$(PEERS) && tests/clients/run.sh $(TESTED_BIN) $$peers $(CLIENTS)

# Other projects' test suites on etcd and Orrery; any difference fails (SUITES=tooz).
suites:
	peers=$(PEERS) && tests/suites/run.sh $(TESTED_BIN) $$peers $(SUITES)

# jetcd on three members with TLS and authentication (needs a JDK and Maven).
jetcd:
	tests/jetcd/run.sh $(TESTED_BIN)

# etcd's tests/common on Orrery (TESTS takes a `go test -run` pattern).
etcd-suite:
	peers=$(PEERS) && tests/etcd-suite/run.sh $(TESTED_BIN) $$peers '$(or $(TESTS),.)'

# The scripts in tests/conformance on all targets, including a real etcd.
conformance:
	$(CONFORMANCE) _conforms

# Differential fuzzing against etcd (SECONDS=1800; SEED is the first seed).
conformance-fuzz:
	ORRERY_FUZZ_SECONDS=$(or $(SECONDS),1800) ORRERY_FUZZ_SEED=$(or $(SEED),$$(date +%s)) \
		$(CONFORMANCE) random_programs

# Alerts and dashboard on a real Prometheus (apt-get install prometheus).
prometheus-test:
	$(PROCESSES) prometheus:: --include-ignored --nocapture

# Compares the recorded flags and errors with a real etcd (ORRERY_GOLDEN_RECORD=1 records them again).
golden:
	ETCD=$${ETCD:-$(PEERS)/etcd} $(PROCESSES) --ignored command_line::golden::

# Kills, stops and power loss under load.
cluster-tests:
	$(PROCESSES) cluster:: --include-ignored --skip big_restart:: --test-threads=1

# Validates the cluster tests by running them on a real etcd.
cluster-tests-etcd:
	ORRERY_BIN=$(PEERS)/etcd $(PROCESSES) cluster:: --include-ignored --skip big_restart:: --test-threads=1

# 20 rounds of kills and 10 of power loss.
fault-rounds:
	ORRERY_FAULT_ROUNDS=20 $(PROCESSES) --include-ignored --nocapture --test-threads=1 cluster::kills::
	ORRERY_FAULT_ROUNDS=10 $(PROCESSES) --nocapture --test-threads=1 cluster::power_loss::

# Time to the first get, and memory use, after SIGKILL with 1 GiB of data.
big-restart:
	$(PROCESSES) --ignored --nocapture --test-threads=1 cluster::big_restart::

# Runs deploy/compose.yml on a local container engine and kills one container (root).
compose-test:
	binary=$(SHIPPED_BIN) && deploy/test-compose.sh $$binary $(PEERS)/etcdctl

# Runs `orrery up --compose`, then kills, partitions and replaces containers (root).
compose-up-test:
	binary=$(SHIPPED_BIN) && deploy/test-up.sh $$binary

# Runs the `kubernetes` profile of deploy/compose.yml (root; KUBE_BIN=/path).
compose-kubernetes-test:
	binary=$(SHIPPED_BIN) && programs=$(KUBERNETES) \
		&& deploy/test-compose.sh $$binary $(PEERS)/etcdctl "$$programs"

# The fault test harness. It runs the server's test build, which has failpoints.
JEPSEN := $(CARGO_TARGET_DIR)/debug/jepsen

.PHONY: jepsen jepsen-build jepsen-probe jepsen-smoke jepsen-matrix jepsen-soak

# Prints the harness's usage.
jepsen:
	@sed -n '/^## Commands/,/^## /p' jepsen/README.md | sed '$$d'

jepsen-build: setup
	@jepsen/install-tools.sh
	@cargo build --quiet -p orrery-clockshim
	@cargo test --quiet --no-run --workspace

# Lists the faults that this machine can inject (root).
jepsen-probe: jepsen-build
	$(JEPSEN) probe

# Short runs, and detection of every deliberate bug (root; SEED=1, SAMPLE=1).
jepsen-smoke: jepsen-build
	$(JEPSEN) smoke $(if $(SEED),--seed $(SEED)) $(if $(SAMPLE),--sample)

# Runs the matrix cells that have no stored result (root; CELLS=5, NEMESES=kill,pause, JOBS=3).
jepsen-matrix: jepsen-build
	COMMIT="$(MEASURED_COMMIT)" ETCD=$${ETCD:-$(PEERS)/etcd} $(JEPSEN) matrix $(if $(CELLS),--cells $(CELLS)) \
		$(if $(NEMESES),--nemeses $(NEMESES)) $(if $(JOBS),--jobs $(JOBS))

# Soak test with all faults (root; HOURS=1).
jepsen-soak: jepsen-build
	$(JEPSEN) soak --hours $(or $(HOURS),1)
