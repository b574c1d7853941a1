#!/usr/bin/env bash
# Usage: tools/unpackpostgres.sh DIRECTORY
#
# Unpacks Debian's PostgreSQL and PgBouncer into DIRECTORY, unless they are installed, together with the libraries that the
# system lacks. This starts no service. Add DIRECTORY/commands to PATH to use them. The servers do not run as root, so
# DIRECTORY's parents must be open to other users.
set -euo pipefail
shopt -s nullglob
umask 022

wanted=()
installed=(/usr/lib/postgresql/*/bin/initdb)
[ -n "${POSTGRES_BIN:-}${installed[*]:-}" ] || [ -x "$(command -v initdb)" ] || wanted+=(postgresql)
[ -n "${PGBOUNCER:-}" ] || [ -x /usr/sbin/pgbouncer ] || [ -x "$(command -v pgbouncer)" ] || wanted+=(pgbouncer)
((${#wanted[@]} > 0)) || exit 0

mkdir -p "$1/commands"
cd "$1"

# LLVM and its solver are most of the download, and only compile queries.
download() {
	apt-get install --simulate --no-install-recommends "${wanted[@]}" |
		awk '$1 == "Inst" && $2 ~ /^(postgresql-|pgbouncer|lib)/ && $2 !~ /^lib(llvm|z3)|perl/ { print $2 }' | xargs apt-get download
}
download || { apt-get update && download; }
for package in *.deb; do dpkg -x "$package" .; done
rm -f ./*.deb usr/lib/postgresql/*/lib/llvmjit.so

libraries=("$PWD"/{usr/,}lib/*-linux-gnu)
for program in "$PWD"/usr/lib/postgresql/*/bin/* "$PWD"/usr/sbin/pgbouncer*; do
	printf '#!/usr/bin/env bash\nLD_LIBRARY_PATH=%q exec %q "$@"\n' "$(IFS=:; echo "${libraries[*]:-}")" "$program" >"commands/${program##*/}"
	chmod +x "commands/${program##*/}"
done
