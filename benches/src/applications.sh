#!/usr/bin/env bash
# Arguments: the filesystem to measure and a scratch directory. Prints [files per second, transactions per second].
set -euo pipefail
export LC_ALL=C
unset "${!PG@}"
cd "$1"

files="$(tar -cvf "$2/tree.tar" -C /usr include | wc -l)"
sync
started="${EPOCHREALTIME/./}"
tar -xf "$2/tree.tar"
sync -f .
unpack_us=$((${EPOCHREALTIME/./} - started))

versions=(/usr/lib/postgresql/*/bin/initdb)
export PGDATA="$1/postgres" PGHOST="$1/postgres"
postgres() { runuser -u postgres -- "${versions[-1]%/*}/$1" "${@:2}"; }
install -d -o postgres "$PGDATA"
postgres initdb --no-sync >&2
postgres pg_ctl start -l "$PGDATA/log" -o "-h '' -k ${PGHOST@Q}" >&2
trap 'postgres pg_ctl stop -m immediate >&2' EXIT
postgres pgbench --initialize --scale 10 --quiet >&2
sync -f .
tps="$(postgres pgbench --client 4 --time 10 | awk '$1 == "tps" { print $3 }')"
echo "[$((files * 1000000 / unpack_us)), $tps]"
