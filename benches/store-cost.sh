#!/usr/bin/env bash
# Counts store traffic. Run as root, with BIN=target/release:
#
#   store-cost.sh requests [DELAY_MS BLOCKS] PUT cost of 200 writes/s, at the default or this sync_delay_ms and blocks_per_batch
#   store-cost.sh small                      PUT cost of 16 KiB per sync, at the default settings
#   store-cost.sh gc MIB                     garbage collection in a volume of this size; needs twice that in free space
#
# `gc` counts only bytes, which latency does not change, so its store is a directory.
# shellcheck source=tests/e2e/scenarios/server.sh
. "$(dirname "$0")/../tests/e2e/scenarios/server.sh"

write() { fio --name load --ioengine nbd --uri "nbd+unix:///vm?socket=$WORK/nbd.sock" --output /dev/null "$@"; }

# metric PATTERN: the sum of the matching series.
metric() { curl -fsS http://127.0.0.1:8080/metrics | awk "/^glidefs_$1/ { sum += \$2 } END { printf \"%.0f\n\", sum }"; }

puts() { metric 'store_requests_total.*(create|replace|list)'; }

# start_with SETTINGS
start_with() {
    start_store
    configure "servers.nbd.auto_create_size_gb = 1
$1"
    start_server
    write --rw write --size 4k
}

# cost FIO_OPTION...: the PUTs of four minutes of this load.
cost() {
    local seconds=240 before syncs
    glidefs export drain vm >&2
    before="$(puts)" syncs="$(metric export_syncs_total)"
    write --rw randwrite --time_based --runtime $seconds "$@"
    # At $0.005 per 1,000 requests, for 20% of 30 days.
    jq -cn "($(puts) - $before) as \$puts | ($(metric export_syncs_total) - $syncs) as \$syncs |
        {\$puts, \$syncs, puts_per_sync: (\$puts / \$syncs), dollars_per_month: (\$puts / $seconds * 0.2 * 30 * 86400 * 0.005 / 1000)}"
}

requests() {
    start_with "${1:+servers.nbd.sync_delay_ms = $1
servers.nbd.blocks_per_batch = $2}"
    cost --rate_iops 200
}

# Four writes, and then a pause that outlasts their sync.
small() {
    start_with ''
    cost --thinktime_blocks 4 --thinktime "${PAUSE:-9s}"
}

# The map's bytes are the uploads that are neither new nor repacked segments.
traffic() {
    jq -cn "{moved: $(metric export_repacked_bytes), deleted: $(metric export_collected_bytes), read: $(metric store_received_bytes)} |
        .map_written = $(metric store_sent_bytes) - $(metric export_uploaded_bytes) - .moved"
}

collect() {
    glidefs export drain vm >&2
    glidefs gc run vm >&2
}

gc() {
    local before overwritten
    CACHE_SIZE=4 configure "servers.nbd.auto_create_size_gb = $(jq -n "$1 / 1024")
servers.nbd.grace_s = 3600" # An export that closes loses its counters.
    start_server
    write --rw write --bs 1m --iodepth 8
    collect
    for overwritten in 16 $(($1 / 4)); do
        before="$(traffic)"
        write --rw randwrite --iodepth 64 --io_size "${overwritten}m" --randseed "$overwritten"
        collect
        traffic | jq -c "{volume: $1, overwritten: $overwritten} + with_entries(.value = (.value - ${before}[.key]) / 1048576)"
    done
}

case "${1:-}:$#" in
    requests:[13] | small:1 | gc:2) "$@" ;;
    *) fail 'usage: store-cost.sh requests [DELAY_MS BLOCKS] | small | gc MIB' ;;
esac
