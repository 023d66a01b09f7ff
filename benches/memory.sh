#!/usr/bin/env bash
# Compares saving by pages with the stream, on an S3 endpoint with cloud latency. The guest has 2 GiB.
#
# Run as root: BIN=target/release bash benches/memory.sh
# Each resume is on a new node, and is timed until the guest has run a command. Nodes without CAP_SYS_PTRACE use the stream.
# DATA_MB is the random data in the guest's memory. A third guest, with 64 MiB of data, shows how the figures depend on it.
# shellcheck source=tests/e2e/scenarios/faults.sh
. "$(dirname "$0")/../tests/e2e/scenarios/faults.sh"
shopt -s inherit_errexit
export LC_ALL=C
DATA_MB=${DATA_MB:-1024} PATIENCE=600 nodes=1

# store_bytes sent|received N
store_bytes() {
    on "$2" curl -fs -H "Authorization: Bearer $(jq -r .token "n$2/guard.json")" "http://$(jq -r .address "n$2/guard.json")/metrics" |
        awk "/^glidefs_store_$1_bytes_total/ { n += \$2 } END { printf \"%.0f\", n }"
}

# measure TITLE sent|received COMMAND...: on the newest node.
measure() {
    local before started ms
    before=$(store_bytes "$2" "$nodes") started=${EPOCHREALTIME/./}
    "${@:3}" >measure.log 2>&1 || fail "$(<measure.log)"
    ms=$(((${EPOCHREALTIME/./} - started) / 1000))
    printf '%-44s %6d ms, %6.1f MiB %s\n' "$1" "$ms" "$(jq -n "($(store_bytes "$2" "$nodes") - $before) / 1048576")" "$2"
}

# next_node pages|stream: adds a node, and drains the previous one.
next_node() {
    local wrapper=()
    [[ $1 == pages ]] || wrapper=(setpriv --bounding-set -sys_ptrace)
    add_host $((++nodes))
    blixard cluster invite >invitation
    on "$nodes" "${wrapper[@]}" blixard cluster join invitation -c "n$nodes.toml" >/dev/null
    blixard cluster drain "n$((nodes - 1))" >/dev/null
    eventually store_bytes sent "$nodes"
}

respond() { blixard vm resume a && guest a true; }

# bench pages|stream MIB
bench() {
    local round
    next_node "$1"
    blixard vm create a --image base --memory 2G >/dev/null
    eventually guest a "mkdir -p /m; mount -t tmpfs -o size=90% t /m; dd if=/dev/urandom of=/m/data bs=1M count=$2"
    measure "$1, $2 MiB: first suspend" sent blixard vm suspend a
    for round in first second; do
        next_node "$1"
        measure "$1, $2 MiB: $round resume" received respond
        guest a 'dd if=/dev/urandom of=/m/data bs=1M count=16 conv=notrunc 2>/dev/null'
        measure "$1, $2 MiB: suspend after 16 MiB of writes" sent blixard vm suspend a
    done
    [[ $1 != pages || $2 != "$DATA_MB" ]] || bench_fork
    blixard vm delete a --purge >/dev/null
}

bench_fork() {
    blixard vm fork a fork --with-memory >/dev/null
    eventually prints fork guest fork hostname
    sleep 10
    awk '/^RssAnon/ { printf "%-44s %6.1f MiB\n", "private memory of an idle fork, with QEMU", $2 / 1024 }' "/proc/$(cat n*/vms/fork.*/pid)/status"
    blixard vm delete fork --purge >/dev/null
}

start_cluster 1
blixard vm create warm-up --image base --memory 128 >/dev/null
blixard vm delete warm-up --purge >/dev/null
bench pages "$DATA_MB"
bench pages 64
bench stream "$DATA_MB"
