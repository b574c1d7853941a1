# The settings and commands that the targets share.

MAKEFLAGS += --no-print-directory

GO ?= go
# Many tests wait for brokers, so more tests (PARALLEL) and packages (PACKAGES) run at once than a small machine has cores.
PARALLEL ?= 6
PACKAGES ?= 4
PACKAGE_TIMEOUT ?= 30m
# The number of targets that run at once.
JOBS = 2

# The tests of the root module and of NESTED_MODULES need only Go. The other modules also need a real Kafka and PostgreSQL.
LIBRARY_MODULES = metrics tracing pebblestore postgres registry
NESTED_MODULES = $(LIBRARY_MODULES) examples/postgres examples/protobuf examples/schemaregistry examples/production
MODULES = . $(NESTED_MODULES) integration benchmarks
# Each of PUBLIC_MODULES can be installed alone.
PUBLIC_MODULES = . $(LIBRARY_MODULES) integration examples/protobuf

# These come first in a run, so that the other packages run beside them.
SLOWEST_PACKAGES = ./internal/testing/blackbox ./flow ./internal/testing/chaintest $(STREAM_TESTS)
STREAM_TESTS = $(addprefix ./stream/internal/testing/,links deploys eventtime tables random) ./stream

# The checks spend most of their time compiling. So they share one build, in which this repository's packages have no inlining
# and no debug information. The test target keeps the default flags, to share the build cache with a plain go run.
# Do not add -trimpath: with it, the nested modules compile the library a second time.
CHECKS = check ci full build test-short test-long test-root test-nested test-selected lint vet gofix integration suites scenarios postgres \
	lock-order lock-overlay race race-quick race-build race-acceptance race-acceptance-build
CHECK_GCFLAGS = '-gcflags=github.com/kafkafence/persistence/...=-l -dwarf=false'
CHECK_GOFLAGS := $(shell $(GO) env GOFLAGS) $(CHECK_GCFLAGS)
$(CHECKS): export GOFLAGS = $(CHECK_GOFLAGS)

# Much of the CPU time is garbage collection, in the compiler and in the tests. This setting does not affect the build cache.
$(CHECKS) test nightly default-build: export GOGC = 400

# Only the short tests use Go's cache of results. Some of the others depend on servers, or build programs whose sources the
# cache does not track.
GO_TEST = $(GO) test -vet=off -parallel $(PARALLEL) -timeout $(PACKAGE_TIMEOUT) $(TESTFLAGS)
SHORT_TEST = $(GO_TEST) -short -p $(PACKAGES)
TEST = $(GO_TEST) -count=1
RACE_TEST = LONG_TESTS=1 GORACE=atexit_sleep_ms=0 $(SUMMARIZE) tools/race.sh "$(TEST) -race -short -p 3 $1"
SUMMARIZE = "$(CURDIR)/tools/summarize.sh"

# $(call marked,MARK,PACKAGES[,MODULE]) is the -run pattern of the tests that call tier.MARK.
marked = $(or $(shell cd $(or $3,.) && GO=$(GO) "$(CURDIR)/tools/marked.sh" $1 $2),$(error cannot select the tests that call tier.$1))

# $(call without,EXCLUDED,PACKAGES[,MODULE]) lists the packages that match only the second patterns.
without = $(filter-out $(shell $(GO) -C $(or $3,.) list $1),$(shell $(GO) -C $(or $3,.) list $2))
