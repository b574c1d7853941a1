# Tests, checks and benchmarks. `make help` lists the main targets. Each test says itself when it runs: see internal/testing/tier.

GO ?= go
# Many tests wait for brokers, so more tests (PARALLEL) and packages (PACKAGES) run at once than a small machine has cores.
PARALLEL ?= 6
PACKAGES ?= 4
PACKAGE_TIMEOUT ?= 30m

# go.mod has the oldest supported version of Go. The go command downloads this one as a module.
NEWEST_GO = go1.27.3

# Programs that were written against one of RELEASES keep working.
RELEASES = 1b02e0b eb5b0df fb028ac 8b36b3f 44f733c 352364b f996f69b 37f26ca9

# The tests of the root module and of NESTED_MODULES need only Go. The other modules also need a real Kafka and PostgreSQL.
NESTED_MODULES = metrics tracing pebblestore postgres registry examples/postgres examples/protobuf examples/schemaregistry examples/production
MODULES = . $(NESTED_MODULES) integration benchmarks
# Each of PUBLIC_MODULES can be installed alone.
PUBLIC_MODULES = . metrics tracing pebblestore postgres registry integration examples/protobuf

# These come first in a run, so that the other packages run beside them.
SLOWEST_PACKAGES = ./internal/testing/blackbox ./stream ./flow ./internal/testing/chaintest

# The checks are limited by CPU, and much of that is garbage collection in the compiler and in the tests. Unlike a build
# flag, this setting lets them share the build cache with a plain go run or go test.
build check test test-long newest-go newest-go-values ci nightly lint api race: export GOGC = 400

# lint runs vet. Results are not cached, because some tests build programs whose sources the cache does not track.
TEST = $(GO) test -vet=off -count=1 -parallel $(PARALLEL) -timeout $(PACKAGE_TIMEOUT)
RACE_TEST = LONG_TESTS=1 GORACE=atexit_sleep_ms=0 tools/summarize.sh tools/race.sh "$(TEST) -race -short -p 3 $1"

# $(call marked,MARK,PACKAGES[,MODULE]) is the -run pattern of the tests that call tier.MARK.
marked = $(or $(shell cd $(or $3,.) && GO=$(GO) $(CURDIR)/tools/marked.sh $1 $2),$(error cannot select the tests that call tier.$1))

# $(call without,EXCLUDED,PACKAGES) lists the packages of the root module that match only the second patterns.
without = $(filter-out $(shell $(GO) list $1),$(shell $(GO) list $2))

MAKEFLAGS += --no-print-directory
.DEFAULT_GOAL := help

# The main targets.

.PHONY: help
help: ## list the main targets; CONTRIBUTING.md has the others
	@awk -F ':.*## ' '/^[a-z-]+:.*## / {printf "  %-14s %s\n", $$1, $$2}' $(MAKEFILE_LIST)

# Go's cache skips the packages that a change does not affect.
.PHONY: check
check: TEST = $(GO) test -vet=off -short -parallel $(PARALLEL)
check: gofmt ## gofmt, go vet and the short tests that a change affects: ONLY="./flow/..."
ifdef ONLY
	@$(GO) vet $(ONLY)
	@tools/summarize.sh $(TEST) -p $(PACKAGES) $(ONLY)
else
	@tools/summarize.sh $(MAKE) -k -j 2 vet test-root test-nested TEST="$(TEST)"
endif

# On a fresh machine, compiling and linking take longer than the short tests. So the test target leaves out these packages:
# the tools, the examples and the randomized test harnesses.
NOT_LIBRARY = ./cmd/... ./examples/... ./persistencetest/... \
	$(addprefix ./internal/testing/,buildcost chains explore kit logcheck oracle relational releasetests stylecheck tier)

.PHONY: test
test: ## the library's short tests; needs only Go
	@tools/summarize.sh $(TEST) -short -p $(PACKAGES) $(call without,$(NOT_LIBRARY),./...)
	@echo "the long tests, the tools, the examples and the nested modules were NOT tested: make test-long does that"

.PHONY: test-long
test-long: ## go test ./... in each module that needs only Go
	@tools/summarize.sh $(MAKE) -k -j 2 test-root test-nested
	@echo "the sink and the relay were NOT tested on PostgreSQL so far: make postgres does that"

.PHONY: lint
lint: gofmt style vet ## gofmt, the style check, go vet and staticcheck in all modules
	@for module in $(MODULES); do \
		echo "lint $$module"; (cd $$module && $(GO) tool -modfile=$(CURDIR)/tools/go.mod staticcheck ./...) || exit 1; \
	done

RACE_PACKAGES = . ./flow/... ./internal/... ./status/... ./stream/...

.PHONY: race
race: ## the library's tests with the race detector and fewer seeds
	$(call RACE_TEST) $(SLOWEST_PACKAGES) $(RACE_PACKAGES)

.PHONY: integration
integration: suites ## the tests on a real Kafka: KAFKA_BROKERS, else Docker, else Java 17 and Maven
	@$(MAKE) which-kafka

# Without a package argument, go test shows the line that reports skipped tests.
.PHONY: postgres
postgres: ## the tests on a real PostgreSQL: POSTGRES_URL, else Docker, else initdb
	cd integration/postgres && ../../tools/summarize.sh $(TEST) $(RACE)
	cd integration/pgtest && $(TEST) $(RACE)

.PHONY: ci
ci: test-long ## the checks that every change must pass
	@MAKE=$(MAKE) tools/targets.sh ci-parallel race-quick
	@command -v prometheus >/dev/null || echo "the dashboard and the alerts were NOT tested: install prometheus and promtool"
	@$(MAKE) which-kafka

.PHONY: nightly
nightly: ## the remaining checks, which a release must pass
	@$(MAKE) -k -j 2 nightly-servers nightly-background

# test-long runs the first 20 random programs. The timeout is long, because nightly runs these tests at the lowest priority.
.PHONY: explore
explore: TEST += -timeout 24h
explore: ## randomized fault histories in virtual time: EXPLORE="-seeds 1000", or -help
	@cd internal/testing/explore && $(TEST) -tags synctests -run '$(call marked,Explore,./internal/testing/explore)' -args $(EXPLORE)
	@cd pebblestore && $(TEST) -tags synctests -run '$(call marked,Explore,.,pebblestore)'
	@$(TEST) -run '$(call marked,Explore,./flow)' ./flow -model.seed=21 -model.programs=80
	@$(TEST) ./internal/testing/chains -args -seed 7 -seeds 14
	@$(TEST) ./internal/testing/oracle -args -seeds 150 -cluster-seeds 8 -arrival-seeds 6
	@$(TEST) ./internal/testing/relational -run '$(call marked,Explore,./internal/testing/relational)' -args -seeds 60
	@$(TEST) ./cmd/fencectl -run '$(call marked,Explore,./cmd/fencectl)' -args -seeds 3

.PHONY: release-tests
release-tests: ## the releases' own tests against this code: RELEASE_TESTS=-all, or -help
	@$(GO) run ./internal/testing/releasetests -parallel $(PARALLEL) -p $(PACKAGES) $(RELEASE_TESTS) $(RELEASES)

FUZZTIME ?= 30s

.PHONY: fuzz
fuzz: ## every fuzz test of every module: FUZZTIME=30s each
	@grep -rEo --include='*_test.go' '^func Fuzz[[:alnum:]_]*' . | sort | while IFS=': ' read -r file _ name; do \
		echo "fuzz $${file%/*} $$name"; \
		(cd "$${file%/*}" && $(GO) test -vet=off -run '^$$' -fuzz "^$$name\$$" -fuzztime $(FUZZTIME)) || exit 1; \
	done

.PHONY: soak
soak: ## kill and pause members and real brokers for ten minutes: SOAK="-for 1h", or -help
	cd integration && $(GO) run ./soak $(SOAK)

.PHONY: bench
bench: ## benchmarks on a real Kafka; needs Java 17 and Maven: BENCH="-case REGEXP", or -help
	@cd benchmarks && $(GO) run . $(BENCH)

KAFKA_PORT = 9092

.PHONY: kafka
kafka: ## a disposable broker on 127.0.0.1:9092; needs Docker, or Java 17 and Maven: TOPICS="a b:compact"
	@cd integration && $(GO) build -o ../bin/devkafka ./kafkatest/devkafka
	@bin/devkafka -port $(KAFKA_PORT) start $(TOPICS)

# The parts of ci.

# Tests with real-time deadlines run one target at a time, so that they do not starve each other. CPU-bound work runs
# beside them at low priority, in the time that they leave unused.
.PHONY: ci-parallel ci-servers ci-background
ci-parallel:
	@$(MAKE) -k -j 2 ci-servers ci-background
ci-servers:
	@MAKE=$(MAKE) tools/targets.sh suites postgres
ci-background:
	@MAKE=$(MAKE) nice -n 19 tools/targets.sh lint api-newest newest-go-values race-build

# Fills the build cache for test-long.
.PHONY: build
build:
	@$(GO) list -test -export ./... >/dev/null

.PHONY: test-root test-nested
test-root:
	@$(TEST) -p $(PACKAGES) $(SLOWEST_PACKAGES) ./...
test-nested:
	@status=0; for module in $(NESTED_MODULES); do \
		(cd $$module && $(TEST) ./...) || status=1; \
	done; exit $$status

# The scenarios in the module's root package saturate a small machine, so they run before the other packages,
# whose services must keep up with a steady load. The race detector covers the same scenarios in process.
.PHONY: suites which-kafka
suites:
	cd integration && $(TEST) -p 1 . ./releases
	@echo "broker failures, ACLs, transaction.version 0 and older releases were NOT tested: make integration-slow does that"
which-kafka:
	@cd integration && $(GO) run ./kafkatest/which

.PHONY: gofmt vet style
gofmt:
	@test -z "$$(gofmt -l .)" || { echo "run gofmt -w on these files:"; gofmt -l .; exit 1; }
vet:
	@for module in $(MODULES); do (cd $$module && $(GO) vet ./...) || exit 1; done
style:
	@$(GO) run ./internal/testing/stylecheck

# The newest release has the API of all earlier ones.
.PHONY: api-newest
api-newest:
	@$(MAKE) api RELEASES=$(lastword $(RELEASES))

# Another toolchain compiles everything again, and these tests are brief, so optimizing would cost more than it saves.
VALUE_TEST = GOTOOLCHAIN=$(NEWEST_GO) tools/summarize.sh $(TEST) -gcflags='all=-N -l -dwarf=false'

.PHONY: newest-go-values
newest-go-values:
	@$(VALUE_TEST) ./internal/values/... ./stream/internal/coding
	@$(VALUE_TEST) -run '$(call marked,NewestGo,./stream)' ./stream

# The short tests of these packages run none of the library, except the oracle's, whose code the random jobs of ./stream run too.
NOT_IN_RACE_QUICK = $(addprefix ./internal/testing/,buildcost layout manual oracle releasetests stylecheck tier)
FAST_RACE_PACKAGES = $(call without,$(SLOWEST_PACKAGES) $(NOT_IN_RACE_QUICK),$(RACE_PACKAGES))

# race-build fills the build cache for race-quick.
.PHONY: race-quick race-build
race-quick:
	@$(call RACE_TEST,-run $(call marked,Race,$(SLOWEST_PACKAGES))) $(SLOWEST_PACKAGES)
	@$(call RACE_TEST) $(FAST_RACE_PACKAGES)
race-build:
	@$(GO) list -race -test -export $(SLOWEST_PACKAGES) $(FAST_RACE_PACKAGES) >/dev/null

# The parts of nightly. CONTRIBUTING.md says what each checks.

.PHONY: nightly-servers nightly-background
nightly-servers:
	@MAKE=$(MAKE) tools/targets.sh integration-slow bench-short postgres-race postgres-versions harness docker browser interop \
		release-tests race newest-go newest-dependencies
nightly-background:
	@MAKE=$(MAKE) nice -n 19 tools/targets.sh explore api installable

integration-slow postgres-race harness newest-go: export NIGHTLY_TESTS = 1

# Go's timeout limits a whole package. On two slow cores, the largest packages of these targets need more than the usual limit.
integration-slow race newest-go: export PACKAGE_TIMEOUT = 90m

# The second command takes every package that no other target names, so that none is forgotten.
.PHONY: integration-slow
integration-slow:
	cd integration && $(TEST) -p 1 -run '$(call marked,Nightly,. ./releases,integration)' . ./releases
	cd integration && $(TEST) -p 2 $$($(GO) list ./... | grep /integration/ | grep -Ev '/(kafkatest|postgres|pgtest|releases)$$')

# Many tests start child processes, so fewer run at once.
.PHONY: bench-short
bench-short: PARALLEL = 3
bench-short:
	cd benchmarks && $(TEST) -p 2 ./...
	@echo "the benchmarks were NOT run with their Java peers: make harness runs them"

# The oldest and the newest version that docs/guides/postgres.md claims.
POSTGRES_VERSIONS = 13 18

.PHONY: postgres-race postgres-versions
postgres-race:
	@$(MAKE) postgres RACE=-race
postgres-versions:
	cd integration/postgres && ../../tools/postgresversions.sh "$(POSTGRES_VERSIONS)" ../../tools/summarize.sh $(TEST) -run '$(value RUN)'

.PHONY: harness
harness:
	cd integration && $(TEST) ./kafkatest
	cd benchmarks && $(TEST) -p 1 -parallel 3 -run '$(call marked,Nightly,./...,benchmarks)' ./...
	@PARALLEL=$(PARALLEL) PACKAGE=./kafkatest integration/docker.sh
	@PARALLEL=$(PARALLEL) PACKAGE=./pgtest integration/docker.sh

.PHONY: docker
docker:
	@PARALLEL=$(PARALLEL) PACKAGE=. integration/docker.sh

# With -v, the output says whether Chromium was found.
.PHONY: browser
browser:
	@$(TEST) -v ./status

.PHONY: interop
interop:
	@tools/interop.sh $(TEST) . $(INTEROP)

.PHONY: newest-go
newest-go:
	@GOTOOLCHAIN=$(NEWEST_GO) $(MAKE) test-long

.PHONY: api
api:
	@GO=$(GO) tools/apicheck.sh $(RELEASES)

.PHONY: newest-dependencies
newest-dependencies:
	@GO=$(GO) MAKE=$(MAKE) tools/newestdeps.sh . $(NESTED_MODULES)

.PHONY: installable
installable:
	@GO=$(GO) tools/installcheck.sh $(PUBLIC_MODULES)

# For a release. CONTRIBUTING.md describes these too.

.PHONY: matrix
matrix:
	@cd integration/matrix && $(GO) test -c -o matrix.test . && trap 'rm -f matrix.test' EXIT && \
		NIGHTLY_TESTS=1 REQUIRE_KAFKA=1 KAFKATEST_BACKEND=java \
		./matrix.test -test.timeout 2h -test.parallel 12 -page ../../docs/internals/protocol-matrix.md

.PHONY: postgres-soak
postgres-soak:
	cd integration && $(GO) run ./pgsoak $(SOAK)

.PHONY: bench-headline bench-report
bench-headline:
	@cd benchmarks && $(GO) run . -headline $(BENCH)
bench-report:
	@cd benchmarks && $(GO) run ./report

# A nested module that needs a change of the root module must require a commit that has it.
COMMIT = main

.PHONY: pin
pin:
	@GO=$(GO) tools/pin.sh $(COMMIT) $(MODULES)

.PHONY: release
release:
	@GO=$(GO) tools/release.sh "$(VERSION)" $(MODULES)

# Needs access to vuln.go.dev, so only the hosted workflow runs it.
.PHONY: vulncheck
vulncheck:
	@for module in $(PUBLIC_MODULES); do \
		(cd $$module && $(GO) tool -modfile=$(CURDIR)/tools/go.mod govulncheck ./...) || exit 1; \
	done

# Other names that the manual gives, or that of a release gave.

.PHONY: postgres-example quickstart test-all unit
postgres-example:
	@cd integration && $(GO) run ./pgtest/withpostgres $(GO) -C ../examples/postgres run .
quickstart:
	$(GO) run ./examples/quickstart
test-all: ci
	@$(MAKE) nightly
unit: test
