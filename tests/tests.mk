# Tests and benchmarks of real processes. The main Makefile includes this.
#
# ORRERY_BIN: the server under test instead of the one that cargo builds; a real etcd is welcome.
# ORRERY_FAULT_ROUNDS: how often each fault is repeated.
# ETCD: the etcd to compare answers with, instead of the one that is built.
# SECONDS, SEED: how long random programs are run, and the first of them.
# TESTS: which of etcd's own tests, as `go test -run` takes it.
# ROWS: what of several regions is measured (`switch,kill`), QUICK=1: a short look that keeps nothing.
# LOAD: flags for what measures the load of Kubernetes, RESULTS: a file for its figures.

comma := ,

PEERS = $$(tests/interop/build-peers.sh)
PROCESSES = cargo test --test processes --
# What is measured, and what is shipped: the build that people run.
SHIPPED_BIN = $${ORRERY_BIN:-$$($(MAKE) --no-print-directory build >&2 && echo $(ORRERY))}
COMPARE = server=$(SHIPPED_BIN) && ORRERY_BIN=$$server ETCD_BIN=$${ETCD:-$(PEERS)/etcd} \
	cargo bench --profile dev --bench compare --
# Built with a test, so that dependencies have the features that they were built with for the tests.
SPEED = server=$(SHIPPED_BIN) && peers=$$(tests/interop/build-peers.sh benchmark) \
	&& cargo build --quiet --workspace --bin speed --test tidy \
	&& $(CARGO_TARGET_DIR)/debug/speed --ours $$server --other $${ETCD:-$$peers/etcd} --benchmark $$peers/benchmark
# Results are kept only of a run that is as benches/RESULTS.md describes it.
SPEED_COMMIT = $${COMMIT:-$$(git rev-parse --short HEAD)$$(git diff --quiet HEAD -- src proto || echo ' and changes')}
SPEED_ROWS = $(if $(SHORT)$(ETCD)$(ARGS),,--keep "$(SPEED_COMMIT)") $(if $(ROUNDS),--rounds $(ROUNDS)) $(ARGS) $(ROWS)
REGIONS = server=$(SHIPPED_BIN) && ORRERY_BIN=$$server ETCD_BIN=$(PEERS)/etcd cargo bench --profile dev --bench regions --
# Built with the tests, so that nothing is built twice: tests turn on features of dependencies.
TESTED_BIN = $${ORRERY_BIN:-$$(tests/share-build.sh '$(CARGO_TARGET_DIR)' \
	&& cargo test --quiet --no-run --test tidy >&2 && echo $(CARGO_TARGET_DIR)/debug/orrery)}

# Where there is no Go, the tests say that they skip what needs an etcd.
CONFORMANCE = ETCD=$${ETCD:-$$(peers=$(PEERS) && echo $$peers/etcd)} \
	$(PROCESSES) --include-ignored --nocapture

BY_CARGO = conformance conformance-fuzz golden prometheus-test \
	cluster-tests cluster-tests-etcd fault-rounds big-restart \
	region-targets region-tables region-picture bench speed-targets bench-trial bench-parts gap rolling-restart
.PHONY: $(BY_CARGO) peers workshop-targets house-targets writes-targets connect-targets throughput-targets care-targets go-check go-helpers interop interop-older recovery recovery-broken many-leases clients suites jetcd etcd-suite compose-test compose-up-test compose-kubernetes-test
$(BY_CARGO): setup

peers: ## build the etcd to compare with (a minute; then cached)
	@tests/interop/build-peers.sh

# The package `kubernetes` has nothing but imports, which take ten minutes to compile.
go-check: ## formatting and lints of what is written in Go
	@diff=$$("$$(go env -C tests GOROOT)/bin/gofmt" -d tests 2>&1) && [ -z "$$diff" ] || { echo "$$diff" >&2; exit 1; }
	cd tests && packages=$$(go list ./... | grep -v '/kubernetes$$') && go vet $$packages

go-helpers: ## the tests of what the programs in Go measure and mock with
	cd tests && go test -count=1 ./members ./objects ./kubernetes/load ./kubernetes/plane

interop: ## Go clientv3 and etcdctl against the server, and moves from and to etcd
	peers=$(PEERS) && server=$$(realpath $(TESTED_BIN)) && cd tests/interop \
		&& ETCD=$$peers/etcd ETCDCTL=$$peers/etcdctl ORRERY_BIN=$$server go test -count=1 -parallel 4 -timeout 40m ./...

interop-older: ## connecting, moving and adopting with etcd 3.4, 3.5 and 3.6 as the source
	peers=$(PEERS) && server=$(TESTED_BIN) && tests/interop/older.sh $$server $$peers \
		&& tests/interop/older.sh $$server $$peers 20

RECOVERY = peers=$(PEERS) && server=$$(realpath $(TESTED_BIN)) && cargo build --quiet -p orrery-clockshim && cd tests/recovery \
	&& ETCD=$$peers/etcd ORRERY_BIN=$$server CLOCK_SHIM=$(CARGO_TARGET_DIR)/debug/liborrery_clockshim.so \
	SEEDS=$(or $(SEEDS),500) go test -count=1 -parallel 6 -timeout 90m

recovery: ## backup, undo, joining and moves together, under faults, against a model (SEEDS=500 from SEED=1; FAVOUR=step)
	$(RECOVERY) -run TestEachCommand

recovery-broken: ## five builds that are broken on purpose must fail that
	$(RECOVERY) -run TestBrokenBuilds

many-leases: ## 100,000 leases and 100,000 watches on one connection, over a leader's loss
	peers=$(PEERS) && server=$$(realpath $(SHIPPED_BIN)) && cd tests/interop && ORRERY_MANY=100000 \
		ETCD=$$peers/etcd ETCDCTL=$$peers/etcdctl ORRERY_BIN=$$server go test -count=1 -v -timeout 20m -run ManyLeasesAndWatches .

clients: ## Go, Python, Node and Java clients by every form of endpoint, beside etcd (CLIENTS=go ...)
	peers=$(PEERS) && tests/clients/run.sh $(TESTED_BIN) $$peers $(CLIENTS)

suites: ## other programs' own tests on etcd and on Orrery; a difference fails (SUITES=tooz ...)
	peers=$(PEERS) && tests/suites/run.sh $(TESTED_BIN) $$peers $(SUITES)

jetcd: ## Java's jetcd on three members with certificates and users (a JDK and Maven)
	tests/jetcd/run.sh $(TESTED_BIN)

etcd-suite: ## etcd's own tests/common with our binary where etcd was (TESTS=...; 9 minutes)
	peers=$(PEERS) && tests/etcd-suite/run.sh $(TESTED_BIN) $$peers '$(or $(TESTS),.)'

conformance: ## the scripts of tests/conformance on all targets, a real etcd (ETCD=...) among them
	$(CONFORMANCE) _conforms

conformance-fuzz: ## random programs on a server and an etcd in step (SECONDS=1800 SEED=...)
	ORRERY_FUZZ_SECONDS=$(or $(SECONDS),1800) ORRERY_FUZZ_SEED=$(or $(SEED),$$(date +%s)) \
		$(CONFORMANCE) random_programs

prometheus-test: ## alerts and dashboard with a real Prometheus (apt-get install prometheus)
	$(PROCESSES) prometheus:: --include-ignored --nocapture

golden: ## etcd's flags and refusals as recorded, beside a real etcd (ETCD=...; ORRERY_GOLDEN_RECORD=1)
	ETCD=$${ETCD:-$(PEERS)/etcd} $(PROCESSES) --ignored command_line::golden::

cluster-tests: ## members killed, stopped and cut off from power under traffic
	$(PROCESSES) cluster:: --include-ignored --skip big_restart:: --test-threads=1

cluster-tests-etcd: ## the same against a real etcd: the tests prove themselves
	ORRERY_BIN=$(PEERS)/etcd $(PROCESSES) cluster:: --include-ignored --skip big_restart:: --test-threads=1

fault-rounds: ## twenty rounds of kills and ten of power loss
	ORRERY_FAULT_ROUNDS=20 $(PROCESSES) --include-ignored --nocapture --test-threads=1 cluster::kills::
	ORRERY_FAULT_ROUNDS=10 $(PROCESSES) --nocapture --test-threads=1 cluster::power_loss::

big-restart: ## 1 GiB loaded, SIGKILL, restart: time to the first get, and memory
	$(PROCESSES) --ignored --nocapture --test-threads=1 cluster::big_restart::

bench: ## what requests cost beside etcd or another build (SHORT=1: five minutes; ROWS=..., ROUNDS=5, ETCD=..., ARGS=--help)
	@$(SPEED) $(if $(SHORT),--length seconds --size brief) $(SPEED_ROWS)

speed-targets: ## the same with the rows that take hours; fails if a target is missed (ROWS=heartbeat,cliff,api-server,...)
	@$(SPEED) --length hours --targets $(SPEED_ROWS)

bench-trial: ## a little of every row, to see that it runs
	@$(SPEED) --length hours --size trial --rounds 1 $(ROWS)

workshop-targets: ## what whoever works on this waits for, beside what it may take (ROWS=lines,test,first,speed,busy; hours)
	@benches/workshop/targets.sh $(subst $(comma), ,$(ROWS))

house-targets: ## the same for the server, the tools, and what is new (ROWS=server,tools,files,test)
	@benches/workshop/targets.sh $(subst $(comma), ,$(or $(ROWS),server$(comma)tools$(comma)files$(comma)test))

writes-targets: ## what becomes of writes when a leader is lost, beside what may (ROWS=kill,isolate,calm,seeds,faults,drill,speed; hours)
	@benches/writes/targets.sh $(subst $(comma), ,$(ROWS))

connect-targets: ## a control plane that moves here from etcd and back, beside what may happen (ROWS=switch,whole,kills,copy,prefix; half an hour)
	@server=$(SHIPPED_BIN) && benches/connect/targets.sh $$server $(PEERS)/etcd $(subst $(comma), ,$(ROWS))

throughput-targets: ## what tenants get beside one that wants too much (ROWS=tenants,api-server,prices,cost; BEFORE=binary; 20 minutes)
	@server=$(SHIPPED_BIN) && benches/throughput/targets.sh $$server $(PEERS)/etcd $(subst $(comma), ,$(ROWS))

care-targets: ## backups, undo, healing and the page, beside what they may take (ROWS=lost,azure,google,large,undo,heal,page,cost; KEEP=dir; half an hour)
	@server=$(SHIPPED_BIN) && benches/care/targets.sh $$server $(subst $(comma), ,$(ROWS))

bench-parts: ## what applying, ranges and log appends cost by themselves
	cargo bench --bench apply --bench range --bench log_append

gap: ## time without acknowledged writes when the leader is killed or stopped, beside etcd
	$(COMPARE) gap

rolling-restart: ## three members restarted in turn under load: failed requests, and the longest gap, beside etcd
	$(COMPARE) rolling

region-targets: ## what is promised of several regions, beside what is measured (ROWS=..., QUICK=1; 2 h)
	$(REGIONS) $(if $(QUICK),--quick) $(ROWS)

region-tables: ## benches/regions/RESULTS.md and the README's table, of the results that there are
	$(REGIONS) --tables

region-picture: ## docs/region-lost.svg from a run of two minutes, beside etcd
	$(REGIONS) --picture

compose-test: ## deploy/compose.yml on a local engine, one container killed (root)
	binary=$(SHIPPED_BIN) && deploy/test-compose.sh $$binary $(PEERS)/etcdctl

compose-up-test: ## `orrery up --compose` on a local engine: containers killed, cut off, replaced (root)
	binary=$(SHIPPED_BIN) && deploy/test-up.sh $$binary

compose-kubernetes-test: ## the same with its profile kubernetes (root; KUBE_BIN=/path)
	binary=$(SHIPPED_BIN) && programs=$(KUBERNETES) \
		&& deploy/test-compose.sh $$binary $(PEERS)/etcdctl "$$programs"

# The harness under jepsen/: its binary, and the library that shifts clocks. The server is the one that
# is built for tests, which can be broken on purpose.
JEPSEN := $(CARGO_TARGET_DIR)/debug/jepsen

.PHONY: jepsen jepsen-build jepsen-probe jepsen-smoke jepsen-matrix jepsen-soak

jepsen: ## how the harness of fault tests is used
	@sed -n '/^## Commands/,/^## /p' jepsen/README.md | sed '$$d'

jepsen-build: setup
	@jepsen/install-tools.sh
	@cargo build --quiet -p orrery-clockshim
	@cargo test --quiet --no-run --workspace

jepsen-probe: jepsen-build ## which faults this machine can do, and why not the others (root)
	$(JEPSEN) probe

jepsen-smoke: jepsen-build ## eleven short runs, and every broken server is found (root; SEED=, SAMPLE=1)
	$(JEPSEN) smoke $(if $(SEED),--seed $(SEED)) $(if $(SAMPLE),--sample)

jepsen-matrix: jepsen-build ## the cells of the matrix that have no result yet (root; CELLS= for some, NEMESES=kill,pause, JOBS=3)
	ETCD=$${ETCD:-$(PEERS)/etcd} $(JEPSEN) matrix $(if $(CELLS),--cells $(CELLS)) $(if $(NEMESES),--nemeses $(NEMESES)) \
		$(if $(JOBS),--jobs $(JOBS))

jepsen-soak: jepsen-build ## everything at once, for hours (root; HOURS=1)
	$(JEPSEN) soak --hours $(or $(HOURS),1)

include tests/kubernetes/kubernetes.mk
