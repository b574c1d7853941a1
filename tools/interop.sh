#!/usr/bin/env bash
# Usage: tools/interop.sh GO-TEST-COMMAND...
#
# Installs Confluent's Python client and Apicurio Registry into a temporary folder, starts the registry on loopback, and runs the
# command in registry/internal/interop with the flags that name them. One that is unavailable is reported, which is a failure if
# REQUIRE_INTEROP is set.
set -uo pipefail
cd "$(dirname "$0")/../registry/internal/interop" || exit

apicurio_version=2.3.1.Final
fetched=$(mktemp -d) || exit
server=
status=0

clean_up() {
	if [ -n "$server" ]; then
		kill "$server" 2>/dev/null
		wait "$server"
	fi
	rm -rf "$fetched"
}
trap clean_up EXIT

report_untested() {
	echo "$1"
	[ -z "${REQUIRE_INTEROP:-}" ] || status=1
}

install_client() {
	python3 -m venv "$fetched/python" || return
	"$fetched/python/bin/pip" install --quiet --disable-pip-version-check --no-compile --no-deps --only-binary :all: \
		--requirement testdata/requirements.txt
}

# Sets server and url. The registry keeps its data in memory, and logs the port that it has chosen.
start_registry() {
	mvn -q -B org.apache.maven.plugins:maven-dependency-plugin:3.11.0:copy -DoutputDirectory="$fetched" \
		-Dartifact="io.apicurio:apicurio-registry-app:$apicurio_version:tar.gz:all" || return
	tar -xzf "$fetched"/*.tar.gz -C "$fetched" || return

	# The registry takes its settings from the environment, where they could name somebody's database or brokers.
	env -i PATH="$PATH" java -XX:TieredStopAtLevel=1 -XX:+UseSerialGC -Djava.io.tmpdir="$fetched" \
		-Dquarkus.http.host=127.0.0.1 -Dquarkus.http.port=0 -jar "$fetched"/*-runner.jar >"$fetched/log" 2>&1 &
	server=$!

	for _ in {1..180}; do
		sleep 1
		url=$(sed -n 's/.*Listening on: \(http:[0-9./:]*\).*/\1/p' "$fetched/log")
		[ -z "$url" ] || return 0
		kill -0 "$server" 2>/dev/null || break
	done
	tail -n 30 "$fetched/log"
	return 1
}

if ! install_client; then
	report_untested "Confluent's Python client and a real registry were NOT tested: install Python 3.15 with venv and access to PyPI"
	exit $status
fi

flags=(-python "$fetched/python/bin/python")
if start_registry; then
	flags+=(-apicurio "$url/apis/ccompat/v6")
else
	report_untested "a real registry was NOT tested: install Java 25, and Maven with access to Maven Central"
fi

"$@" "${flags[@]}" || status=1
exit $status
