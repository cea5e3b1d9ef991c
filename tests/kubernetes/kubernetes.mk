# Kubernetes tests and benchmarks, described in README.md. Uses the variables of tests/tests.mk.

# Directory of Kubernetes binaries; build.sh builds them unless KUBE_BIN is set.
KUBERNETES = $$(tests/kubernetes/build.sh)
# The load generator takes the machine-wide lock shared by benchmarks and fault tests.
# LOAD: its flags. RESULTS: a file for its results.
KUBERNETES_LOAD = peers=$(PEERS) && server=$$(realpath $(SHIPPED_BIN)) && cd tests/kubernetes \
	&& program=$$(mktemp -t orrery-load-XXXXXX) && trap 'rm -f "$$program"' EXIT \
	&& go build -o "$$program" ./load && "$$program" -server "$$server" \
	-etcd "$${ETCD-$$peers/etcd}" -results '$(abspath $(RESULTS))'
# The tests in kubeadm/ that need etcd and a control plane.
MIGRATION_TESTS := Migration|Blame

.PHONY: kubernetes kubernetes-storage kubernetes-integration kubernetes-up kubernetes-scenario
.PHONY: kubernetes-large-store kubernetes-replace-member kubernetes-soak
.PHONY: kubernetes-scenario-small kubernetes-load kubernetes-connections kubernetes-list-and-watch
.PHONY: kubernetes-control-plane kubernetes-kubeadm kubernetes-migration kubernetes-regions kubernetes-fields

# All Kubernetes tests (30 minutes).
# The comparisons with etcd are in `make bench SUITE=kubernetes`.
kubernetes:
	$(MAKE) kubernetes-kubeadm kubernetes-migration kubernetes-storage kubernetes-integration \
		kubernetes-scenario-small kubernetes-regions

# Regenerates the field names of Kubernetes kinds, after a Kubernetes upgrade.
kubernetes-fields:
	go run -C tests ./kubernetes/fields >src/base/kubernetes/fields.txt

# Kubernetes' storage tests (7 minutes; PACKAGES=storage/etcd3).
kubernetes-storage:
	tests/kubernetes/storage.sh $(TESTED_BIN) $(if $(PACKAGES),'$(PACKAGES)')

# Load of 1,000 and 5,000 nodes, and the maximum node count (30 minutes).
kubernetes-load:
	$(KUBERNETES_LOAD) requests $(LOAD)

# Compacts 12 GiB on a member with 2 GiB of memory, under load (root; 30 GB of disk; 15 minutes).
kubernetes-large-store:
	$(KUBERNETES_LOAD) large-store $(LOAD)

# Replaces one of three members with 4 GiB each, under the load of 5,000 nodes (20 GB of disk; 10 minutes).
kubernetes-replace-member:
	$(KUBERNETES_LOAD) replace-member $(LOAD)

# 600 watches and 2,500 idle connections per member (5 minutes).
kubernetes-connections:
	$(KUBERNETES_LOAD) connections $(LOAD)

# Watch latency while 10,000 objects are listed on the same connection (4 minutes).
kubernetes-list-and-watch:
	$(KUBERNETES_LOAD) list-and-watch $(LOAD)

# 1,000 nodes and pod churn on a real control plane (8 minutes).
kubernetes-control-plane:
	binaries=$(KUBERNETES) && $(KUBERNETES_LOAD) through -binaries "$$binaries" $(LOAD)

# Migrates a control plane from etcd and back, and blames a deletion that bypasses it (6 minutes).
kubernetes-migration:
	peers=$(PEERS) && programs=$(KUBERNETES) && server=$$(realpath $(TESTED_BIN)) && cd tests/kubernetes \
		&& ORRERY_BIN=$$server ETCD_BIN=$$peers KUBE_BIN=$$programs \
		$(GO_TEST) -count=1 -timeout 30m -v -run '$(MIGRATION_TESTS)' ./kubeadm

# Starts, joins, copies and rolls back members as kubeadm, k3s and RKE2 do (3 minutes; ORRERY_COPIES=4).
kubernetes-kubeadm:
	server=$$(realpath $(TESTED_BIN)) && cd tests/kubernetes \
		&& ORRERY_BIN=$$server $(GO_TEST) -count=1 -timeout 40m -skip '$(MIGRATION_TESTS)' ./kubeadm

# Kubernetes' test/integration/etcd (5 minutes, plus 10 for the first build).
kubernetes-integration:
	tests/kubernetes/integration.sh $(TESTED_BIN)

# Starts a control plane with three simulated nodes, on three members or on ETCD_ENDPOINTS.
kubernetes-up:
	tests/kubernetes/run.sh up -server $(TESTED_BIN)

# Checks that `orrery up --kubernetes` survives the loss of its write region (5 minutes).
kubernetes-regions:
	tests/kubernetes/regions.sh $(TESTED_BIN)

# Control plane operations with and without faults, on Orrery and etcd (ARGS=-help).
kubernetes-scenario:
	tests/kubernetes/run.sh scenario $(ARGS) orrery=$(SHIPPED_BIN) etcd=$(PEERS)/etcd

# A smaller scenario, on Orrery only (5 minutes).
kubernetes-scenario-small:
	tests/kubernetes/run.sh scenario -nodes 5 -pods 20 -namespaces 4 -objects 20 -customs 600 \
		-hold 4s -settle 3s -lasting 0s $(ARGS) orrery=$(TESTED_BIN)

# An upgrade from release 0.2.0, and two hours of faults with all features on (root; ARGS='-soak 20m').
kubernetes-soak:
	server=$(SHIPPED_BIN) && released=$${RELEASED_BIN:-$$(tests/get-release.sh fcf7ea10)} \
		&& tests/kubernetes/soak.sh "$$server" "$$released" $(ARGS)
