name: CI

on:
  push:
    branches: [main]
  pull_request:
  schedule:
    - cron: "17 4 * * 1" # new vulnerability reports need no new commit

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

jobs:
  make:
    name: make ${{ matrix.targets }}
    runs-on: ubuntu-24.04
    timeout-minutes: 40
    strategy:
      fail-fast: false
      matrix:
        include:
          - targets: test
            prometheus: true
          - targets: lint api installable
          - targets: race
          - targets: explore release-tests
          - targets: vulncheck
          - targets: integration
            kafka: java
            postgres: true
          - targets: postgres RACE=-race
            postgres: true
          - targets: bench-short
            kafka: java
            postgres: true
          - targets: harness
            kafka: java
            postgres: true
          - targets: docker
            kafka: docker
    env:
      GOGC: "400"
      # Fail instead of skipping tests when no real Kafka or PostgreSQL can be started.
      REQUIRE_KAFKA: "1"
      REQUIRE_POSTGRES: "1"
      KAFKATEST_BACKEND: ${{ matrix.kafka }}
    steps:
      - uses: actions/checkout@v4
        with:
          fetch-depth: 0 # the compatibility checks build the releases from the history
          persist-credentials: false
      - uses: actions/setup-go@v5
        with:
          go-version: 1.26.x
          check-latest: true
          cache-dependency-path: "**/go.sum"
      - if: matrix.kafka
        uses: actions/setup-java@v4
        with:
          distribution: temurin
          java-version: "17"
          cache: maven
      - if: matrix.prometheus
        name: Install Prometheus, which evaluates the dashboard and the alerts
        run: sudo apt-get update && sudo apt-get install -y --no-install-recommends prometheus
      - if: matrix.postgres
        name: Install PostgreSQL and PgBouncer
        run: sudo apt-get update && sudo apt-get install -y --no-install-recommends postgresql pgbouncer
      - run: make ${{ matrix.targets }}
