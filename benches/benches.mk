# Benchmarks: `make bench SUITE=name`. ROWS=a,b selects scenarios. Uses the variables of tests/tests.mk.

# Each of these saves its results in benches/results/. `make docs` then updates the README, and the page of the same name in
# docs/reference/benchmarks/, which lists the suite's options.
PAGE_SUITES := performance availability gray-failures wan backup-restore migration rate-limits security kubernetes fault-tests
# These only print their results.
SMALL_SUITES := builds failover rolling-restart micro
BENCH_SUITES := $(PAGE_SUITES) $(SMALL_SUITES)
UNKNOWN_SUITE := $(filter-out $(BENCH_SUITES),$(SUITE))

# Built together with a test, so that dependencies have the same features as in the test build.
BUILD_SPEED = cargo build --quiet --workspace --bin speed --test tidy
SPEED = server=$(SHIPPED_BIN) && peers=$$(tests/interop/build-peers.sh benchmark) && $(BUILD_SPEED) \
	&& $(CARGO_TARGET_DIR)/debug/speed --ours $$server --other $${ETCD:-$$peers/etcd} --benchmark $$peers/benchmark
MEASURED_COMMIT = $$(benches/origin.sh commit)
# Results are saved only if the run follows the documented method. ARGS=--help lists further options.
SPEED_ROWS = $(if $(SHORT)$(ETCD)$(ARGS),,--keep "$(MEASURED_COMMIT)") $(if $(ROUNDS),--rounds $(ROUNDS)) $(ARGS) $(ROWS)
FAILOVER = server=$(SHIPPED_BIN) && ORRERY_BIN=$$server ETCD_BIN=$${ETCD:-$(PEERS)/etcd} \
	cargo bench --profile dev --bench failover --
REGIONS = server=$(SHIPPED_BIN) && COMMIT="$(MEASURED_COMMIT)" ORRERY_BIN=$$server ETCD_BIN=$(PEERS)/etcd \
	cargo bench --profile dev --bench regions --

.PHONY: bench $(addprefix bench-,$(BENCH_SUITES) default smoke regions)
.PHONY: performance-tables region-tables region-chart region-targets

bench: $(if $(UNKNOWN_SUITE),,$(addprefix bench-,$(or $(SUITE),default))) ## compare performance with etcd (SHORT=1: 5 minutes), or run SUITE=...
	$(if $(UNKNOWN_SUITE),$(error unknown suite '$(UNKNOWN_SUITE)'; valid suites: $(BENCH_SUITES)))

bench-default: setup
	@$(SPEED) $(if $(SHORT),--length seconds --size brief) $(SPEED_ROWS)

bench-performance: setup
	@$(SPEED) --length hours --targets $(SPEED_ROWS)

# Runs every performance scenario briefly, to check that it works.
bench-smoke: setup
	@$(SPEED) --length hours --size trial --rounds 1 $(ROWS)

bench-availability:
	@benches/availability.sh $(call split,$(ROWS))

# The multi-region scenarios of the availability suite; by default, those without a result for this commit.
bench-regions: setup
	$(REGIONS) $(if $(QUICK),--quick) $(ROWS)

bench-gray-failures bench-wan: bench-%:
	@server=$(SHIPPED_BIN) && PAGE=$* benches/gray-failures.sh $$server $(if $(QUICK),-,$(PEERS)/etcd) $(call split,$(ROWS))

bench-backup-restore:
	@server=$(SHIPPED_BIN) && benches/backup-restore.sh $$server $(call split,$(ROWS))

bench-migration bench-rate-limits: bench-%:
	@server=$(SHIPPED_BIN) && benches/$*.sh $$server $(PEERS)/etcd $(call split,$(ROWS))

bench-security:
	@server=$(SHIPPED_BIN) && benches/security.sh $$server $(call split,$(ROWS))

bench-kubernetes:
	@benches/kubernetes.sh $(call split,$(ROWS))

bench-fault-tests: jepsen-matrix

# This build against the binary in BASELINE, in paired clusters (ROWS=mix-5000,leases-100,idle; ROUNDS=6).
bench-builds:
	$(if $(BASELINE),,$(error BASELINE must name the binary to compare with))
	@$(KUBERNETES_LOAD) builds -baseline '$(abspath $(BASELINE))' $(if $(ROWS),-workloads $(ROWS)) \
		$(if $(ROUNDS),-pairs $(ROUNDS)) $(LOAD)

# Write gap when the leader is killed or stopped, compared with etcd.
bench-failover: setup
	$(FAILOVER) gap

# Failed requests and longest write gap during a rolling restart, compared with etcd.
bench-rolling-restart: setup
	$(FAILOVER) rolling

# Microbenchmarks of apply, range reads and log appends. They link RocksDB from source, never a prebuilt one.
bench-micro: setup
	$(if $(OWN_ROCKSDB),$(BUILD_ROCKSDB) >/dev/null && ROCKSDB_LIB_DIR=$$($(BUILD_ROCKSDB) --where)) \
	  cargo bench --bench apply --bench range --bench log_append

# Regenerates the performance page from stored results. The binary paths are required but unused.
performance-tables: setup
	$(BUILD_SPEED) && $(CARGO_TARGET_DIR)/debug/speed --tables --ours - --other - --benchmark -

# Regenerates the availability page from stored results.
region-tables: setup
	cargo bench --profile dev --bench regions -- --tables

# Regenerates docs/region-lost.svg from a two-minute run.
region-chart: setup
	$(REGIONS) --picture

# Alias for compatibility.
region-targets: bench-regions
