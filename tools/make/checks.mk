# The parts of make check, make ci and make full.

# Tests with real-time deadlines run one target at a time, so that they do not starve each other. CPU-bound work runs
# beside them at low priority, in the time that they leave unused.
.PHONY: ci-servers ci-background full-servers full-background
ci-servers:
	@MAKE=$(MAKE) tools/targets.sh scenarios postgres
ci-background:
	@MAKE=$(MAKE) nice -n 19 tools/targets.sh lint race-acceptance-build
full-servers:
	@MAKE=$(MAKE) tools/targets.sh suites postgres
full-background:
	@MAKE=$(MAKE) nice -n 19 tools/targets.sh lint race-build lock-order

# The tests that need only Go.

SHORT_MODULE_TESTS = $(addprefix test-short/,$(NESTED_MODULES))
LONG_MODULE_TESTS = $(addprefix test-long/,$(NESTED_MODULES))

# The root module comes first, because the others use its build.
.PHONY: test-short test-short-root $(SHORT_MODULE_TESTS)
test-short:
	@$(SUMMARIZE) $(MAKE) -k test-short-root $(SHORT_MODULE_TESTS)
test-short-root:
	@$(SHORT_TEST) $(SLOWEST_PACKAGES) ./...
$(SHORT_MODULE_TESTS): test-short/%:
	@cd $* && $(SHORT_TEST) ./...

.PHONY: test-long test-root test-nested $(LONG_MODULE_TESTS)
test-long: build
	@$(SUMMARIZE) $(MAKE) -k -j $(JOBS) test-root test-nested
	@command -v prometheus >/dev/null || echo "the dashboard and the alerts were NOT tested: install prometheus and promtool"
	@echo "the sink and the relay were NOT tested on PostgreSQL so far: make postgres does that"
test-root:
	@$(TEST) -p $(PACKAGES) $(SLOWEST_PACKAGES) ./...
test-nested: $(LONG_MODULE_TESTS)
$(LONG_MODULE_TESTS): test-long/%:
	@cd $* && $(TEST) ./...

# Fills the build cache, because two go commands that run at once would each compile the library.
.PHONY: build
build:
	@$(GO) list -test -export ./... >/dev/null

# The long tests that make ci has time for.
SELECTED_PACKAGES = $(addprefix ./internal/testing/,manual targets)

.PHONY: test-selected
test-selected:
	@$(SUMMARIZE) $(TEST) -p $(PACKAGES) $(SELECTED_PACKAGES)

# The tests on real servers.

.PHONY: integration which-kafka
integration: suites
	@$(MAKE) which-kafka
which-kafka:
	@cd integration && $(GO) run ./kafkatest/which

# The scenarios saturate a small machine, so they run before the previous release's services, which must keep up with a steady load.
.PHONY: scenarios suites
scenarios:
	cd integration && $(TEST) .
suites:
	cd integration && $(TEST) -p 1 . ./releases
	@echo "broker failures, ACLs and transaction.version 0 were NOT tested: make integration-slow does that"

# Without a package argument, go test shows the line that reports skipped tests.
.PHONY: postgres
postgres:
	cd integration/postgres && $(SUMMARIZE) $(TEST) $(RACE)
	cd integration/pgtest && $(TEST) $(RACE)

# Static checks.

.PHONY: lint gofmt style vet gofix
lint: gofmt style vet gofix
	@for module in $(MODULES); do \
		echo "lint $$module"; (cd $$module && $(GO) tool -modfile="$(CURDIR)/tools/go.mod" staticcheck ./...) || exit 1; \
	done
gofmt:
	@test -z "$$(gofmt -l .)" || { echo "run gofmt -w on these files:"; gofmt -l .; exit 1; }
style:
	@$(GO) run ./internal/testing/stylecheck
vet:
	@for module in $(MODULES); do (cd $$module && $(GO) vet ./...) || exit 1; done
# The tests of JSON have the tags that omitzero would remove. Without inlining, slices.Backward allocates, which fails the tests that count allocations.
gofix: FIXERS = -omitzero=false -slicesbackward=false
gofix:
	@for module in $(MODULES); do \
		(cd $$module && $(GO) fix $(FIXERS) -diff ./...) || { echo "to apply these changes, run: go -C $$module fix $(FIXERS) ./..."; exit 1; }; \
	done

# The order of the locks. With the tag, waiting for a lock of kgo does not block virtual time.

CHECKED_LOCKS = -tags synctests -overlay "$(CURDIR)/bin/lockorder/overlay.json"
MODELS = $(addprefix ./internal/testing/,chains oracle plainloop relational) ./stream/internal/testing/random

.PHONY: lock-order lock-overlay
lock-order: lock-overlay
	@LONG_TESTS=1 $(TEST) $(CHECKED_LOCKS) -short -p 2 $(MODELS)
	@LONG_TESTS=1 $(TEST) $(CHECKED_LOCKS) -short -run TestRandomPrograms ./flow
	@$(TEST) $(CHECKED_LOCKS) -short ./flow ./status ./internal/testing/blackbox
	@cd internal/testing/explore && $(TEST) $(CHECKED_LOCKS) -run TestExplore -args -seeds 5
lock-overlay:
	@$(GO) run ./internal/testing/lockorder/overlay bin/lockorder/overlay.json

# The race detector. Each target that ends in -build fills the build cache for the target before it.

.PHONY: race-acceptance race-acceptance-build
race-acceptance:
	@$(call RACE_TEST) $(ACCEPTANCE_PACKAGES)
race-acceptance-build:
	@$(GO) list -race -test -export $(ACCEPTANCE_PACKAGES) >/dev/null

RACE_PACKAGES = . ./flow/... ./internal/... ./status/... ./stream/...

# The short tests of these packages run none of the library, except the oracle's, whose code the random jobs of package stream run too.
NOT_IN_RACE_QUICK = $(addprefix ./internal/testing/,buildcost layout manual oracle stylecheck targets tier)
FAST_RACE_PACKAGES = $(call without,$(SLOWEST_PACKAGES) $(NOT_IN_RACE_QUICK),$(RACE_PACKAGES))

.PHONY: race-quick race-build
race-quick:
	@$(call RACE_TEST,-run $(call marked,Race,$(SLOWEST_PACKAGES))) $(SLOWEST_PACKAGES)
	@$(call RACE_TEST) $(FAST_RACE_PACKAGES)
race-build:
	@$(GO) list -race -test -export $(SLOWEST_PACKAGES) $(FAST_RACE_PACKAGES) >/dev/null
