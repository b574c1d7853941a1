#!/usr/bin/env bash
# Runs the tests that call tier.Docker in containers: some scenarios, or with PACKAGE=./kafkatest or ./pgtest, their own.
# The last line says whether that happened, and if not, why; the lack of a Docker daemon is not a
# failure.
#
# Where the official image cannot be pulled, one is built from this machine's Java and Kafka's jars,
# or from its PostgreSQL.
# Where no daemon answers, root on Linux gets one for the duration: it and the tests have
# namespaces of their own, so that the machine's network, mounts and processes are left as they
# are, and all of it ends with the tests.
set -euo pipefail
cd "$(dirname "$0")"
package=${PACKAGE:-.}

namespaces=(setpriv --pdeathsig KILL unshare --net --mount --pid --fork --kill-child --mount-proc)

# without REASON [STATUS]
without() {
	echo "Docker was NOT exercised: $1"
	exit "${2:-0}"
}

main() {
	local run=(exercise)
	command -v docker >/dev/null || without "there is no docker command"
	if ! docker ps >/dev/null 2>&1; then
		[ "$(id -u)" = 0 ] || without "no daemon answers, and only root can start one"
		command -v dockerd >/dev/null || without "no daemon answers, and there is no dockerd to start"
		"${namespaces[@]}" ip link set lo up || without "no daemon answers, and one cannot have namespaces of its own"
		run=("${namespaces[@]}" ./docker.sh with_daemon)
	fi

	# Download everything first, because the namespace has no network.
	go list -deps -test "$package" >/dev/null || without "the tests' dependencies are missing" 1
	[ "$package" = ./pgtest ] || jars=$(go run ./kafkatest/jars) || without "Kafka's jars are missing" 1
	work=$(mktemp -d)
	export jars work
	trap 'rm -rf "$work"' EXIT
	"${run[@]}"
}

with_daemon() {
	ip link set lo up
	mount -t tmpfs tmpfs /run # for the sockets
	export DOCKER_HOST=unix:///run/docker.sock
	dockerd --host "$DOCKER_HOST" --data-root "$work/docker" >"$work/log" 2>&1 &
	until docker ps >/dev/null 2>&1; do
		if ! kill -0 $! 2>/dev/null || [ $SECONDS -gt 60 ]; then
			without "dockerd does not start: $(tail -n 1 "$work/log")"
		fi
		sleep 0.1
	done
	exercise
}

exercise() {
	local image tests
	tests=$(../tools/marked.sh Docker "$package")
	if [ "$package" = ./pgtest ]; then use_postgres; else use_kafka; fi
	export TESTCONTAINERS_RYUK_DISABLED=true NIGHTLY_TESTS=1
	if ! go test -vet=off -count=1 -parallel "${PARALLEL:-6}" -run "$tests" "$package"; then
		echo "Docker was exercised, and tests FAILED on $image"
		exit 1
	fi
	echo "Docker was exercised: the tests of package $package passed on $image"
}

# shared_libraries PROGRAM... lists the libraries that the programs load, and the loader's cache. Without the cache,
# the loader misses a library outside its default directories, such as the libstdc++ of a newer GCC.
shared_libraries() {
	ldd "$@" | grep -o '/[^ ]*\.so[^ :]*' | sort -u
	echo /etc/ld.so.cache
}

use_postgres() {
	image=postgres:17-alpine
	if ! docker pull --quiet "$image" >/dev/null 2>&1; then
		image=pgtest:local
		make_postgres_image || without "the image can neither be pulled nor made of this machine's PostgreSQL"
	fi
	export POSTGRES_IMAGE=$image
}

# make_postgres_image builds an image with what pgtest needs: sh, initdb, postgres, /tmp and the user postgres.
make_postgres_image() {
	local bin libs # words
	bin=$(printf '%s\n' /usr/lib/postgresql/*/bin | tail -n 1)
	[ -x "$bin/initdb" ] || return
	libs=$(shared_libraries /bin/sh "$bin"/{initdb,postgres})
	mkdir -m 1777 "$work/tmp" && mkdir "$work/etc" && echo postgres:x:999:999::/tmp:/bin/sh >"$work/etc/passwd"
	# shellcheck disable=SC2086
	tar -chP --exclude=bitcode --exclude=man "${bin%/bin}" /usr/share/postgresql /bin/sh $libs -C "$work" tmp etc |
		docker import --change "ENV PATH=$bin:/bin" - "$image" >/dev/null
}

use_kafka() {
	local version=${jars##*/}
	KAFKA_IMAGE=apache/kafka:$version
	if ! docker pull --quiet "$KAFKA_IMAGE" >/dev/null 2>&1; then
		KAFKA_IMAGE=kafkatest:$version
		docker image inspect "$KAFKA_IMAGE" >/dev/null 2>&1 || make_image ||
			without "the image can neither be pulled nor made of this machine's Java" 1
	fi
	export KAFKA_IMAGE KAFKATEST_BACKEND=docker REQUIRE_KAFKA=1
	image=$KAFKA_IMAGE
}

# make_image builds an image with the files that kafkatest needs: sh, java and /opt/kafka/libs.
make_image() {
	local java libs # words
	java=$(readlink -f "$(command -v "${JAVA_HOME:+$JAVA_HOME/bin/}java")") || return
	java=${java%/bin/java}
	libs=$(shared_libraries /bin/sh "$java"/{bin/java,lib/server/libjvm.so} | grep -v "^$java")
	# A library in Kafka's jars still asks for this one, whose content is in libc now. Some builds of Java link it too.
	grep -q /libpthread.so <<<"$libs" || libs+=" $(dirname "$(grep -m 1 /libc.so <<<"$libs")")/libpthread.so.0"
	# shellcheck disable=SC2086
	tar -chP --exclude=src.zip --transform="s,^$jars,/opt/kafka/libs," \
		"$java"/{bin,conf,lib} /bin/sh $libs "$jars" |
		docker import --change "ENV PATH=$java/bin:/bin" - "$KAFKA_IMAGE" >/dev/null
}

"${1:-main}"
