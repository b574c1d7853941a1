# make nightly, its parts, and the checks that run only on request. CONTRIBUTING.md says what each checks.

.PHONY: nightly nightly-servers nightly-background
nightly:
	@$(MAKE) -k -j $(JOBS) nightly-servers nightly-background

nightly-servers:
	@MAKE=$(MAKE) tools/targets.sh integration-slow bench-short postgres-race postgres-versions harness docker browser interop \
		race default-build newest-dependencies
nightly-background:
	@MAKE=$(MAKE) nice -n 19 tools/targets.sh explore

integration-slow postgres-race harness default-build: export NIGHTLY_TESTS = 1

# Go's timeout limits a whole package. On two slow cores, the largest packages of these targets need more than the usual limit.
integration-slow race default-build: export PACKAGE_TIMEOUT = 90m

# The second command takes every package that no other target names.
.PHONY: integration-slow
integration-slow:
	cd integration && $(TEST) -p 1 -run '$(call marked,Nightly,. ./releases,integration)' . ./releases
	cd integration && $(TEST) -p 2 $(call without,. ./kafkatest ./postgres ./pgtest ./releases,./...,integration)

# Many tests start child processes, so fewer run at once.
.PHONY: bench-short
bench-short: PARALLEL = 3
bench-short:
	cd benchmarks && $(TEST) -p 2 ./...
	@echo "the benchmarks were NOT run with their Java peers: make harness runs them"

# The oldest and the newest version that docs/guides/postgres.md claims. RUN=REGEXP selects the tests of postgres-versions.
POSTGRES_VERSIONS = 13 18

.PHONY: postgres-race postgres-versions
postgres-race:
	@$(MAKE) postgres RACE=-race
postgres-versions:
	cd integration/postgres && ../../tools/postgresversions.sh "$(POSTGRES_VERSIONS)" $(SUMMARIZE) $(TEST) -run '$(value RUN)'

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

.PHONY: race
race:
	$(call RACE_TEST) $(SLOWEST_PACKAGES) $(RACE_PACKAGES)

# The other checks turn inlining off. This one uses the compiler's default flags, as users do.
.PHONY: default-build
default-build:
	@$(MAKE) test-long CHECK_GCFLAGS=

.PHONY: newest-dependencies
newest-dependencies:
	@GO=$(GO) tools/newestdeps.sh . $(NESTED_MODULES)

# test-long runs the first 20 random programs. The timeout is long, because nightly runs these tests at the lowest priority.
.PHONY: explore
explore: TEST += -timeout 24h
explore: lock-overlay
	@cd internal/testing/explore && $(TEST) $(CHECKED_LOCKS) -args $(EXPLORE)
	@cd pebblestore && $(TEST) -tags synctests -run '$(call marked,Explore,.,pebblestore)'
	@$(TEST) $(CHECKED_LOCKS) -run '$(call marked,Explore,./flow)' ./flow -model.seed=21 -model.programs=80
	@$(TEST) $(CHECKED_LOCKS) ./internal/testing/chains -args -seed 7 -seeds 14
	@$(TEST) $(CHECKED_LOCKS) ./internal/testing/oracle -args -seeds 150 -cluster-seeds 8 -arrival-seeds 6
	@$(TEST) $(CHECKED_LOCKS) ./internal/testing/relational -run '$(call marked,Explore,./internal/testing/relational)' -args -seeds 60
	@$(TEST) ./cmd/fencectl -run '$(call marked,Explore,./cmd/fencectl)' -args -seeds 3

# On request.

HARNESSES_WITH_BUGS = $(addprefix ./internal/testing/,cachedstore chains oracle relational)

.PHONY: planted-bugs
planted-bugs: TEST += -timeout 24h
planted-bugs:
	@cd internal/testing/explore && $(TEST) -tags synctests -run '$(call marked,OptIn,./internal/testing/explore)' -args -faults .
	@$(TEST) -p 1 -run '$(call marked,OptIn,$(HARNESSES_WITH_BUGS))' $(HARNESSES_WITH_BUGS) -args -faults

.PHONY: idle-cost
idle-cost:
	@$(TEST) -v -run '$(call marked,OptIn,./stream/internal/testing/links)' ./stream/internal/testing/links -args -idlecost 10m

FUZZTIME ?= 30s

.PHONY: fuzz
fuzz:
	@grep -rEo --include='*_test.go' '^func Fuzz[[:alnum:]_]*' . | sort | while IFS=': ' read -r file _ name; do \
		echo "fuzz $${file%/*} $$name"; \
		(cd "$${file%/*}" && $(GO) test -vet=off -run '^$$' -fuzz "^$$name\$$" -fuzztime $(FUZZTIME)) || exit 1; \
	done

# Needs access to vuln.go.dev, so only the hosted workflow runs it.
.PHONY: vulncheck
vulncheck:
	@for module in $(PUBLIC_MODULES); do \
		(cd $$module && $(GO) tool -modfile="$(CURDIR)/tools/go.mod" govulncheck ./...) || exit 1; \
	done
