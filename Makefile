# The everyday targets. Their parts and the maintainers' targets are in tools/make, and CONTRIBUTING.md describes them.

.DEFAULT_GOAL := help
include tools/make/settings.mk

.PHONY: help test check ci full test-all kafka postgres-example bench

help: ## list these targets
	@awk -F ':.*## ' '/^[a-z-]+:.*## / {printf "  %-16s %s\n", $$1, $$2}' Makefile

ACCEPTANCE_PACKAGES = ./internal/testing/acceptance . ./internal/state/commit ./internal/state/snapshotlog ./internal/format

test: ## the acceptance tests and the core's unit tests; needs only Go
	@$(SUMMARIZE) $(SHORT_TEST) $(ACCEPTANCE_PACKAGES)
	@echo "These were the acceptance tests and the core's unit tests. 'make test-all' runs all of the library's tests."

check: gofmt ## after each edit: gofmt, go vet and the short tests that it affects; ONLY="./flow/..." narrows them
ifdef ONLY
	@$(GO) vet $(ONLY)
	@$(SUMMARIZE) $(SHORT_TEST) $(ONLY)
else
	@$(MAKE) test-short vet
endif

ci: test-short ## for each commit: the short tests, lint, the manual's code, a real Kafka and PostgreSQL, and the race detector
	@$(MAKE) -k -j $(JOBS) ci-servers ci-background
	@MAKE=$(MAKE) tools/targets.sh race-acceptance test-selected which-kafka

full: test-short test-long ## before a change is merged: all of ci, the long tests, the stored archives and the previous release
	@$(MAKE) -k -j $(JOBS) full-servers full-background
	@MAKE=$(MAKE) tools/targets.sh race-quick which-kafka

test-all: full ## before a release: full, and the nightly checks; takes hours
	@$(MAKE) nightly

KAFKA_PORT = 9092

kafka: ## a disposable broker on 127.0.0.1:9092; needs Docker, or Java 25 and Maven: TOPICS="a b:compact"
	@cd integration && $(GO) build -o ../bin/devkafka ./kafkatest/devkafka
	@bin/devkafka -port $(KAFKA_PORT) start $(TOPICS)

postgres-example: ## the example in examples/postgres, on a disposable database; needs Docker or initdb
	@cd integration && $(GO) run ./pgtest/withpostgres $(GO) -C ../examples/postgres run .

bench: ## benchmarks on a real Kafka; needs Java 25 and Maven: BENCH="-case REGEXP", or -help
	@cd benchmarks && $(GO) run . $(BENCH)

include tools/make/checks.mk tools/make/nightly.mk tools/make/release.mk
