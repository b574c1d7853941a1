name: CI

on:
  push:
    branches: [main]
  pull_request:
  schedule:
    - cron: "17 4 * * *"
  workflow_dispatch:

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.event_name }}-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

env:
  # Fail instead of skipping tests when no real Kafka, PostgreSQL or schema registry can be started.
  REQUIRE_KAFKA: "1"
  REQUIRE_POSTGRES: "1"
  REQUIRE_INTEROP: "1"
  KAFKATEST_BACKEND: java

jobs:
  required:
    name: make ${{ matrix.targets }}
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    strategy:
      fail-fast: false
      matrix:
        include:
          - targets: test # full includes these tests, but this job reports sooner
          - targets: full
            servers: true
          - targets: vulncheck
    steps:
      - uses: actions/checkout@v4
        with:
          fetch-depth: 0 # the tests of mixed groups build the previous release from the history
          persist-credentials: false
      - uses: actions/setup-go@v5
        with:
          go-version: 1.27.x
          check-latest: true
          cache-dependency-path: "**/go.sum"
      - if: matrix.servers
        uses: actions/setup-java@v4
        with:
          distribution: temurin
          java-version: "25"
          cache: maven
      - if: matrix.servers
        name: Install PostgreSQL, PgBouncer and Prometheus
        run: sudo apt-get update && sudo apt-get install -y --no-install-recommends postgresql pgbouncer prometheus
      - run: make ${{ matrix.targets }}

  nightly:
    name: make nightly
    if: github.event_name == 'schedule' || github.event_name == 'workflow_dispatch'
    runs-on: ubuntu-24.04
    timeout-minutes: 240
    steps:
      - uses: actions/checkout@v4
        with:
          fetch-depth: 0
          persist-credentials: false
      - uses: actions/setup-go@v5
        with:
          go-version: 1.27.x
          check-latest: true
          cache-dependency-path: "**/go.sum"
      - uses: actions/setup-java@v4
        with:
          distribution: temurin
          java-version: "25"
          cache: maven
      - name: Install PostgreSQL and PgBouncer
        run: sudo apt-get update && sudo apt-get install -y --no-install-recommends postgresql pgbouncer
      - name: Install micromamba, which fetches the oldest and the newest PostgreSQL
        uses: mamba-org/setup-micromamba@v2
        with:
          init-shell: none
      - uses: actions/setup-python@v5
        with:
          python-version: "3.15"
      - run: make nightly
