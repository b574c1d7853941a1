#!/usr/bin/env bash
# Usage: tools/postgresversions.sh "VERSION..." COMMAND...
#
# Runs the command once for each major version of PostgreSQL, with POSTGRES_BIN set to its programs. A version that is not
# installed where Debian puts it is fetched from conda-forge with micromamba. One that is unavailable is reported, which is a
# failure if REQUIRE_POSTGRES is set.
set -uo pipefail
umask 022
unset POSTGRES_URL

fetched=$(mktemp -d) || exit
trap 'rm -rf "$fetched"' EXIT
chmod a+rx "$fetched" # the servers do not run as root

status=0
for version in $1; do
	bin=/usr/lib/postgresql/$version/bin
	if [ ! -x "$bin/initdb" ]; then
		bin=$fetched/$version/bin
		if ! micromamba create --yes --quiet --prefix "$fetched/$version" --override-channels --channel conda-forge "postgresql=$version"; then
			echo "PostgreSQL $version was NOT tested: install postgresql-$version, or micromamba with access to conda-forge"
			[ -z "${REQUIRE_POSTGRES:-}" ] || status=1
			continue
		fi
	fi
	if ! { "$bin/postgres" --version && POSTGRES_BIN=$bin REQUIRE_POSTGRES=1 "${@:2}"; }; then
		echo "FAILED on PostgreSQL $version"
		status=1
	fi
done
exit $status
