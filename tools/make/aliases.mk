# Other names that the manual gives, or that a release had. Scripts may use them, so they keep working.

.PHONY: postgres-example quickstart
postgres-example:
	@cd integration && $(GO) run ./pgtest/withpostgres $(GO) -C ../examples/postgres run .
quickstart:
	$(GO) run ./examples/quickstart

.PHONY: unit compiled test-modules test-long-packages test-unshortened
unit: test-short
compiled: build
test-modules: test-long
test-long-packages test-unshortened: test-root

.PHONY: ci-parallel real-kafka real-servers race-and-releases meanwhile background background-modules
ci-parallel: ci-servers ci-background
real-kafka: suites bench-short
real-servers: suites bench-short postgres
race-and-releases: race release-tests
meanwhile: lint api explore
background: lint api installable race-build explore
background-modules: api installable
