# The steps of a release. CONTRIBUTING.md gives their order.

.PHONY: matrix
matrix:
	@cd integration/matrix && $(GO) test -c -o matrix.test . && trap 'rm -f matrix.test' EXIT && \
		NIGHTLY_TESTS=1 REQUIRE_KAFKA=1 KAFKATEST_BACKEND=java \
		./matrix.test -test.timeout 2h -test.parallel 12 -page ../../docs/internals/protocol-matrix.md

# Builds the releases, and replaces their archives. RUN=NAME/RELEASE selects some, such as RUN=/0.12. It needs pg_dump.
.PHONY: archives
archives:
	cd integration && REQUIRE_KAFKA=1 REQUIRE_POSTGRES=1 $(TEST) -run '^TestWriteArchives$$$(addprefix /,$(value RUN))' ./releases -args -write-archives

# SOAK=-help lists the options.
.PHONY: soak postgres-soak
soak:
	cd integration && $(GO) run ./soak $(SOAK)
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

# Checks that go get gives each module the checkout's library, which holds only after make pin.
.PHONY: installable
installable:
	@GO=$(GO) tools/installcheck.sh $(PUBLIC_MODULES)

.PHONY: release
release:
	@GO=$(GO) tools/release.sh "$(VERSION)" $(MODULES)
