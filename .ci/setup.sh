# The environment of .ci/run, .ci/full and .ci/nightly, which source this file.
set -euo pipefail
cd "$(dirname "$0")/.."
# Fail instead of skipping tests when no real Kafka or PostgreSQL can be started.
export REQUIRE_KAFKA=1 REQUIRE_POSTGRES=1

# Packages are unpacked here, which installs no service.
tools=$(mktemp -d)
trap 'rm -rf "$tools"' EXIT
chmod a+x "$tools" # apt and PostgreSQL run as unprivileged users
export PATH="$PATH:$tools/usr/bin:$tools/postgres/commands:$tools/chromium/bin"

fetch_postgres() {
	tools/unpackpostgres.sh "$tools/postgres" >"$tools/postgres.log" 2>&1 && return
	cat "$tools/postgres.log"
	echo "PostgreSQL and PgBouncer cannot be fetched: install them"
	return 1
}
