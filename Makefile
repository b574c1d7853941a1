# Tests, checks and benchmarks. `make help` lists the targets.

GO ?= go
# Many tests wait for brokers, so more tests (PARALLEL) and packages (PACKAGES) run at once than a small machine has cores.
PARALLEL ?= 6
PACKAGES ?= 4

# With -trimpath, clones in different directories share the build cache. No target needs debug information, which
# costs compile time.
BUILD_FLAGS = -trimpath -gcflags=all=-dwarf=false
export GOFLAGS := $(strip $(filter-out $(BUILD_FLAGS),$(shell $(GO) env GOFLAGS)) $(BUILD_FLAGS))

# lint runs vet. Results are not cached, because some tests build programs whose sources the cache does not track.
TEST = $(GO) test -vet=off -count=1 -parallel $(PARALLEL) -timeout 30m
MAKEFLAGS += --no-print-directory

# The tests of IN_PROCESS_MODULES need only Go. The other modules also need a real Kafka and PostgreSQL.
IN_PROCESS_MODULES = . metrics tracing pebblestore postgres registry examples/postgres examples/protobuf examples/schemaregistry examples/production
MODULES = $(IN_PROCESS_MODULES) integration benchmarks

# On a fresh machine, compiling and linking take longer than the short tests. So the test target covers only the library, and
# leaves the nested modules and LONG_PACKAGES to test-long: the tools, the examples and the randomized test harnesses.
LONG_PACKAGES = ./cmd/... ./examples/... ./persistencetest/... \
	$(addprefix ./internal/testing/,buildcost chains explore kit logcheck longtests oracle relational releasetests stylecheck)
QUICK_PACKAGES = $(filter-out $(shell $(GO) list $(LONG_PACKAGES)),$(shell $(GO) list ./...))

# These tests take seconds of CPU time each, so the test target leaves them to test-long. They ignore -short, because the race
# detector should run them.
LONG_TESTS = TestAdviceForAQuietPartition TestAReceiverThatRestartsLearnsTheTimesOfIdlePartitions \
	TestBuffersDoNotGrowWithTheBacklogThePartitionsOrTheSteps TestChangingTheGracePeriodReopensNoWindow \
	TestFlowSurvivesRandomOutages TestGetReturnsTheLatestCommittedState TestHighMemoryUseIsLoggedOnce \
	TestIdleOffsetsOfEveryInputAreRefreshed TestKeysThatAreReadAheadAreNeverStale \
	TestLaterStepsSeeAKeysResultsInTheOrderOfEmission TestPartitionsMoveToWarmMembers TestQueriesUnderRandomPartitioners \
	TestSlowReadsOfOnePartitionOverlapUpToWorkers TestSourcesThatAreNotCoPartitionedStopTheJob \
	TestTheOrderOfEmissionSurvivesRestartsOfADeletedKey

# go.mod has the oldest supported version of Go. The go command downloads this one as a module.
NEWEST_GO = go1.27.3

# Each of PUBLIC_MODULES can be installed alone.
PUBLIC_MODULES = . metrics tracing pebblestore postgres registry integration examples/protobuf

# Programs that were written against one of RELEASES keep working.
RELEASES = 1b02e0b eb5b0df fb028ac 8b36b3f 44f733c 352364b

# These tests of the integration module start clusters of their own, run long, or build releases before the newest.
# The integration target leaves them to integration-slow.
SLOW_TESTS = TestARecoverySurvivesClusterDisruptions TestAServiceContinuesAfterARepartition \
	TestATransactionHiddenByACLsIsNotReportedAsHanging TestAnUncleanLeaderElectionIsDetected TestAWriteWaitsForTheTopicsACL \
	TestCompactedLogsOnARealBroker TestCountsAreExactAfterBrokerRestarts TestDiagnoseReportsThatTheOnlyReplicaIsDown \
	TestMarkersSkippedForLeaderlessPartitionsAreRestored TestMovingFromAStreamsGroupAsDocumented \
	TestNexmarkGivesTheSameResultsLiveFromABacklogAndWithTwoMembers TestRecoveryNamesATransactionThatHangs \
	TestTheWriteLoopSurvivesTheLossOfEachRole TestAMillionRowsOfOneForeignKeyKeepTransactionsAndBuffersBounded \
	TestRegisteringPartitionsKeepsTransactionVersion2AfterACoordinatorRestart TestServicesOutliveAPartialOutage \
	TestRelease1b02e0b TestReleaseEb5b0df TestReleaseFb028ac TestRelease8b36b3f TestRelease44f733c
SLOW_PATTERN = $(call named,$(SLOW_TESTS))'|^TestScenarios$$/^TransactionVersion0$$'

# These tests start JVMs or containers to check the test tools instead of the library. Only the harness target runs them.
KAFKATEST_TESTS = TestAClusterSurvivesAKilledNodeThatRejoins TestAClusterWhosePortIsTakenStartsOnOthers \
	TestAFailedStartIncludesTheBrokersLog TestAKilledTestBinaryLeavesNoJVM TestAKilledTestBinarysContainerIsRemovedByTheNext \
	TestAnExistingClusterIsUsedIfItSatisfiesTheOptions TestANodeIsControlled TestARecordIsProducedInATransactionAndConsumed \
	TestClosingTwiceIsHarmless TestMainStopsSharedClustersAfterTheTests TestOlderReleasesStart TestRecordedClassesAreUsed \
	TestSharedClusters TestTheRequestedTransactionVersionIsFinalized
SOAK_TESTS = TestSoakDetectsMissingFence
PEER_TESTS = TestCasesRunWithTheirJavaPeers

# $(call named,TESTS) is a pattern for -run or -skip. $(call containing,WORDS) is an unquoted one that also matches parts of names.
named = '^($(call containing,$1))$$'
containing = $(subst $() ,|,$(strip $1))

# $(call tests-in,FILES) lists the tests that the files declare.
tests-in = $(shell grep -Eoh '^func Test[[:alnum:]_]+' $1 | cut -d ' ' -f 2)

.DEFAULT_GOAL := help

.PHONY: help
help: ## list the targets
	@awk -F ':.*## ' '/^[a-z-]+:.*## / {printf "  %-17s %s\n", $$1, $$2}' $(MAKEFILE_LIST)

# The checks are limited by CPU, and much of that is garbage collection in the compiler and in the tests.
build check test test-long newest-go newest-go-values ci nightly lint api race: export GOGC = 400

# Go's cache skips the packages that a change does not affect.
.PHONY: check
check: TEST = $(GO) test -vet=off -short -parallel $(PARALLEL)
check: gofmt ## run gofmt, go vet and the short tests, for the packages that a change affects; ONLY="./flow/..." narrows that
ifdef ONLY
	@$(GO) vet $(ONLY)
	@tools/summarize.sh $(TEST) -p $(PACKAGES) $(ONLY)
else
	@tools/summarize.sh $(MAKE) -k -j 2 vet test-root test-nested TEST="$(TEST)"
endif

.PHONY: test unit
test: ## run the library's short in-process tests; needs only Go
	@tools/summarize.sh $(TEST) -short -skip $(call named,$(LONG_TESTS)) -p $(PACKAGES) $(QUICK_PACKAGES)
	@echo "the long tests, the tools, the examples and the nested modules were NOT tested so far: make test-long does that"
unit: test

.PHONY: test-long test-long-packages test-unshortened
test-long: ## run the in-process tests that test skips or shortens; needs only Go
	@tools/summarize.sh $(MAKE) -k -j 2 test-unshortened test-long-packages test-nested PACKAGES=2
	@echo "the sink and the relay were NOT tested on PostgreSQL so far: make postgres does that"
test-long-packages:
	@$(TEST) -p $(PACKAGES) $(LONG_PACKAGES)
test-unshortened:
	@arguments=$$($(GO) run ./internal/testing/longtests -also "$(LONG_TESTS)" $(QUICK_PACKAGES:$(shell $(GO) list -m)%=.%)) && \
		$(TEST) -p $(PACKAGES) $$arguments

.PHONY: newest-go newest-go-values
newest-go: ## run test and test-long on the newest supported Go
	@GOTOOLCHAIN=$(NEWEST_GO) MAKE=$(MAKE) tools/targets.sh test test-long

# Another toolchain compiles everything again, and these tests are brief, so optimizing would cost more than it saves.
VALUE_TEST = GOTOOLCHAIN=$(NEWEST_GO) tools/summarize.sh $(TEST) -gcflags='all=-N -l -dwarf=false'
VALUE_FILES = $(patsubst %,stream/%_test.go,goversions misread rawmessage tolerance types values)

newest-go-values: $(VALUE_FILES) ## run the tests of values and keys on the newest supported Go
	@$(VALUE_TEST) ./internal/values/... ./stream/internal/coding
	@$(VALUE_TEST) -run $(call named,$(call tests-in,$^)) ./stream

# Fills the build cache for test and test-long.
.PHONY: build
build:
	@$(GO) list -test -export ./... >/dev/null

.PHONY: test-root test-nested
test-root:
	@$(TEST) -p $(PACKAGES) ./...
test-nested:
	@status=0; for module in $(filter-out .,$(IN_PROCESS_MODULES)); do \
		(cd $$module && $(TEST) ./...) || status=1; \
	done; exit $$status

# Tests with real-time deadlines run one target at a time, so that they do not starve each other. CPU-bound work runs
# beside them at low priority, in the time that they leave unused.
.PHONY: ci ci-parallel ci-servers ci-background
ci: test ## the required checks: test, test-long, integration, postgres, lint, api for the newest release, newest-go-values and race-quick
	@MAKE=$(MAKE) tools/targets.sh test-long ci-parallel race-quick
	@command -v prometheus >/dev/null || echo "the dashboard and the alerts were NOT tested: install prometheus and promtool"
	@$(MAKE) which-kafka
ci-parallel:
	@$(MAKE) -k -j 2 ci-servers ci-background
ci-servers:
	@MAKE=$(MAKE) tools/targets.sh suites postgres
ci-background:
	@MAKE=$(MAKE) nice -n 19 tools/targets.sh lint api-newest newest-go-values race-build

NIGHTLY_TARGETS = integration-slow bench-short postgres-race postgres-versions harness docker browser interop release-tests race newest-go

.PHONY: nightly nightly-servers nightly-background
nightly: ## the checks that ci leaves out, which a release requires; runs all of them even if one fails
	@$(MAKE) -k -j 2 nightly-servers nightly-background
nightly-servers:
	@MAKE=$(MAKE) tools/targets.sh $(NIGHTLY_TARGETS)
nightly-background:
	@MAKE=$(MAKE) nice -n 19 tools/targets.sh explore api installable

.PHONY: test-all
test-all: ci ## ci, then nightly
	@$(MAKE) nightly

.PHONY: gofmt vet
gofmt:
	@test -z "$$(gofmt -l .)" || { echo "run gofmt -w on these files:"; gofmt -l .; exit 1; }
vet:
	@for module in $(MODULES); do (cd $$module && $(GO) vet ./...) || exit 1; done

.PHONY: style
style: ## report side effects hidden in an if or a switch, and && within || without parentheses, in all modules
	@$(GO) run ./internal/testing/stylecheck

.PHONY: lint
lint: gofmt style vet ## run gofmt, style, go vet and staticcheck in all modules
	@for module in $(MODULES); do \
		echo "lint $$module"; (cd $$module && $(GO) tool -modfile=$(CURDIR)/tools/go.mod staticcheck ./...) || exit 1; \
	done

# Needs access to vuln.go.dev, so only the hosted workflow runs it.
.PHONY: vulncheck
vulncheck: ## check the public modules for known vulnerabilities
	@for module in $(PUBLIC_MODULES); do \
		(cd $$module && $(GO) tool -modfile=$(CURDIR)/tools/go.mod govulncheck ./...) || exit 1; \
	done

.PHONY: api
api: ## check that the exported API is compatible with every release
	@GO=$(GO) tools/apicheck.sh $(RELEASES)

# The newest release has the API of all earlier ones.
.PHONY: api-newest
api-newest:
	@$(MAKE) api RELEASES=$(lastword $(RELEASES))

.PHONY: release-tests
release-tests: ## run the releases' public-API tests against the current code: RELEASE_TESTS=-all for every test, or -help
	@$(GO) run ./internal/testing/releasetests -parallel $(PARALLEL) -p $(PACKAGES) $(RELEASE_TESTS) $(RELEASES)

.PHONY: installable
installable: ## check that go get can fetch and compile each public module alone, from a local git URL
	@GO=$(GO) tools/installcheck.sh $(PUBLIC_MODULES)

# A nested module that needs a change of the root module must require a commit that has it.
COMMIT = main

.PHONY: pin
pin: ## make the nested modules require the root module at a commit that is on main: COMMIT=main
	@GO=$(GO) tools/pin.sh $(COMMIT) $(MODULES)

RACE_TEST = GORACE=atexit_sleep_ms=0 tools/summarize.sh tools/race.sh "$(TEST) -race -short -p 3 $1"
# The slowest packages come first, so that the others run beside them.
SLOW_RACE_PACKAGES = ./internal/testing/blackbox ./stream ./flow ./internal/testing/chaintest
RACE_PACKAGES = $(SLOW_RACE_PACKAGES) ./flow/... . ./internal/... ./stream/... ./status/...
# The short tests of these packages work on source text and run none of the library, so race-quick leaves them out.
SOURCE_PACKAGES = $(addprefix ./internal/testing/,buildcost layout longtests manual releasetests stylecheck)
# It also leaves out the oracle, because the random jobs of ./stream run the same code.
FAST_RACE_PACKAGES = $(filter-out $(shell $(GO) list $(SLOW_RACE_PACKAGES) $(SOURCE_PACKAGES) ./internal/testing/oracle),$(shell $(GO) list $(RACE_PACKAGES)))
# These files test how the members and the steps of a job start, stop and run beside each other.
MEMBER_FILES = $(patsubst %,stream/%_test.go,definition isolation member upgrade)

.PHONY: race race-quick
race: ## run the library's in-process tests with the race detector and fewer seeds
	$(call RACE_TEST) $(RACE_PACKAGES)

race-quick: $(MEMBER_FILES) ## like race, but from the slowest packages only the scenarios, the randomized tests and those of a job's members
	@$(call RACE_TEST,-run $(call containing,Scenarios Random $(call tests-in,$^))) $(SLOW_RACE_PACKAGES)
	@$(call RACE_TEST) $(FAST_RACE_PACKAGES)

# Fills the build cache for race-quick.
.PHONY: race-build
race-build:
	@$(GO) list -race -test -export $(SLOW_RACE_PACKAGES) $(FAST_RACE_PACKAGES) >/dev/null

# test-long runs the first 20 random programs.
.PHONY: explore
explore: ## run randomized fault histories in virtual time: EXPLORE="-seed 1 -seeds 10000", or -help
	@cd internal/testing/explore && $(TEST) -tags synctests -timeout 24h -run 'Explore|AreFound' -args $(EXPLORE)
	@cd pebblestore && $(TEST) -tags synctests -run Explore
	@$(TEST) -timeout 24h -run TestRandomPrograms ./flow -model.seed=21 -model.programs=80
	@$(TEST) ./internal/testing/oracle -args -seeds 150 -cluster-seeds 8
	@$(TEST) ./internal/testing/relational -run Random -args -seeds 60

.PHONY: integration
integration: suites ## run the tests that share one real broker: KAFKA_BROKERS, else Docker, else Java 17 and Maven
	@$(MAKE) which-kafka

# The scenarios in the module's root package saturate a small machine, so they run before the other packages,
# whose services must keep up with a steady load. The race detector covers the same scenarios in process.
.PHONY: suites
suites:
	cd integration && $(TEST) -p 1 -skip $(SLOW_PATTERN) . ./releases
	@echo "broker failures, ACLs, transaction.version 0 and older releases were NOT tested: make integration-slow does that"

# The second command takes every package that no other target names, so that none is forgotten.
.PHONY: integration-slow
integration-slow: ## run the other tests on a real Kafka: broker failures, ACLs, older releases, rebalances and brief soak tests
	cd integration && $(TEST) -p 1 -run $(SLOW_PATTERN) . ./releases
	cd integration && $(TEST) -p 2 -skip $(call named,$(KAFKATEST_TESTS) $(SOAK_TESTS)) \
		$$($(GO) list ./... | grep /integration/ | grep -Ev '/(postgres|pgtest|releases)$$')

# Without a package argument, go test shows the line that reports skipped tests.
.PHONY: postgres
postgres: ## run the tests on a real PostgreSQL: POSTGRES_URL, else Docker, else initdb; RACE=-race adds the race detector
	cd integration/postgres && ../../tools/summarize.sh $(TEST) $(RACE)
	cd integration/pgtest && $(TEST) $(RACE)

.PHONY: postgres-race
postgres-race:
	@$(MAKE) postgres RACE=-race

# The oldest and the newest version that docs/build/postgres.md claims.
POSTGRES_VERSIONS = 13 18

.PHONY: postgres-versions
postgres-versions: ## run the PostgreSQL tests on the oldest and the newest supported version, installed or from micromamba: RUN=REGEXP
	cd integration/postgres && ../../tools/postgresversions.sh "$(POSTGRES_VERSIONS)" ../../tools/summarize.sh $(TEST) -run '$(value RUN)'

.PHONY: harness
harness: ## test the test tools on a real Kafka: kafkatest's clusters, the containers, the soak test, and the benchmarks' Java peers
	cd integration && $(TEST) -p 1 -run $(call named,$(KAFKATEST_TESTS) $(SOAK_TESTS)) ./kafkatest ./soak
	cd benchmarks && $(TEST) -parallel 3 -run $(call named,$(PEER_TESTS)) .
	@PARALLEL=$(PARALLEL) PACKAGE=./kafkatest integration/docker.sh
	@PARALLEL=$(PARALLEL) PACKAGE=./pgtest integration/docker.sh

.PHONY: which-kafka
which-kafka:
	@cd integration && $(GO) run ./kafkatest/which

.PHONY: docker
docker: ## run some scenarios in containers, if Docker is running or root can start it
	@PARALLEL=$(PARALLEL) PACKAGE=. integration/docker.sh

.PHONY: browser
browser: ## test the status page in headless Chromium, as test does if Chromium is on PATH
	@$(TEST) -v -run TestInABrowser ./status

.PHONY: interop
interop: ## test the registry module against Confluent's Python client and Apicurio Registry; needs Python 3.11, Java 17 and Maven
	@tools/interop.sh $(TEST) . $(INTEROP)

.PHONY: bench
bench: ## run benchmarks by name on a real Kafka and print the results: BENCH="-case REGEXP", or -help; needs Java 17 and Maven
	@cd benchmarks && $(GO) run . $(BENCH)

.PHONY: bench-headline
bench-headline: ## run the suite of docs/reference/performance.md and replace its results; 38 minutes; needs PostgreSQL; BENCH="-rerun STEP,..." runs only those steps
	@cd benchmarks && $(GO) run . -headline $(BENCH)

.PHONY: bench-report
bench-report: ## generate docs/reference/performance.md and the README's figures from the results of bench-headline
	@cd benchmarks && $(GO) run ./report

# Many tests start child processes, so fewer run at once.
.PHONY: bench-short
bench-short: PARALLEL = 3
bench-short: ## test the benchmarks with few records, and compare the results of windows, a job and tables with Kafka Streams
	cd benchmarks && $(TEST) -p 2 -skip $(call named,$(PEER_TESTS)) ./...
	@echo "the benchmarks were NOT run with their Java peers: make harness runs them"

.PHONY: soak
soak: ## kill and pause processes and real brokers at random for ten minutes: SOAK="-for 1h -seed 7", "-tables -pace 10s", or "-store /var/tmp"
	cd integration && $(GO) run ./soak $(SOAK)

.PHONY: postgres-soak
postgres-soak: ## kill and freeze PostgreSQL sinks and relays 100 times, on a real Kafka; 6 minutes: SOAK="-faults 20 -seed 7", or "-control", which must fail
	cd integration && $(GO) run ./pgsoak $(SOAK)

.PHONY: matrix
matrix: ## run every rebalance scenario on every cluster and protocol, and write docs/internals/protocol-matrix.md; 55 minutes, needs Java 17 and Maven
	@cd integration/matrix && $(GO) test -c -o matrix.test . && trap 'rm -f matrix.test' EXIT && \
		REQUIRE_KAFKA=1 KAFKATEST_BACKEND=java ./matrix.test -test.timeout 2h -test.parallel 12 -page ../../docs/internals/protocol-matrix.md

FUZZTIME ?= 30s

.PHONY: fuzz
fuzz: ## run every fuzz test of every module: FUZZTIME=30s each
	@grep -rEo --include='*_test.go' '^func Fuzz[[:alnum:]_]*' . | sort | while IFS=': ' read -r file _ name; do \
		echo "fuzz $${file%/*} $$name"; \
		(cd "$${file%/*}" && $(GO) test -vet=off -run '^$$' -fuzz "^$$name\$$" -fuzztime $(FUZZTIME)) || exit 1; \
	done

.PHONY: quickstart
quickstart: ## run the quickstart example
	$(GO) run ./examples/quickstart

.PHONY: postgres-example
postgres-example: ## run examples/postgres on a disposable database: POSTGRES_URL, else Docker, else initdb
	@cd integration && $(GO) run ./pgtest/withpostgres $(GO) -C ../examples/postgres run .

KAFKA_PORT = 9092

.PHONY: kafka
kafka: ## run a disposable broker on 127.0.0.1:9092: TOPICS="orders discounts"; needs Docker, or Java 17 and Maven
	@cd integration && $(GO) build -o ../bin/devkafka ./kafkatest/devkafka
	@bin/devkafka -port $(KAFKA_PORT) start $(TOPICS)
