# Each target is a task of the xtask crate, which reads its options from variables: `make simulate SEED=7`.

.PHONY: help $(MAKECMDGOALS)
.NOTPARALLEL:

help:
	@echo 'make run          start one member on 127.0.0.1:2379, with data in default.orrery/'
	@echo 'make cluster      start three members on loopback; Ctrl-C stops them'
	@echo 'make compose      start three members with mutual TLS in containers'
	@echo 'make demo         compare three regions of Orrery and of etcd under the same faults'
	@echo 'make build        build the release binary, which is the one to measure'
	@echo 'make release      build the tarball, package, image, chart and SBOM'
	@echo 'make setup        install what plain cargo needs, including RocksDB'
	@echo 'make test         run formatting, clippy and the core tests'
	@echo 'make test-system  run the tests of real processes and clients, the manual and the other lints'
	@echo 'make test-long    run the long tests, which take hours'
	@echo 'make bench        compare performance with etcd'
	@echo 'make tasks        list all targets and their options'

$(sort $(filter-out help,$(MAKECMDGOALS))):
	@exec xtask/run $@
