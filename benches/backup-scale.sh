#!/usr/bin/env bash
# Counts the store requests and the peak memory of a backup, an incremental backup, a verify and a restore, for a volume of
# 100,000 extents and one of ten times as many. Prints JSON, and exits with 1 if a count grows faster than the data.
#
# Run as root: BIN=target/release bash benches/backup-scale.sh [EXTENTS]
# shellcheck source=tests/e2e/scenarios/server.sh
. "$(dirname "$0")/../tests/e2e/scenarios/server.sh"
SMALL=${1:-100000}

requests() { curl -fsS http://127.0.0.1:9000/test-control/faults | jq '.put + .get + .head + .list + .delete'; }

# write EXTENTS: writes every second page, so that no two extents merge.
write() {
    fio --name fill --ioengine nbd --uri "nbd+unix:///db?socket=$WORK/nbd.sock" --rw write:4k --bs 4k --iodepth 32 \
        --size $(($1 * 8192)) --io_size $(($1 * 4096)) --buffer_compress_percentage 95 --refill_buffers >/dev/null
    glidefs export drain db >&2
}

# measure EXTENTS NAME ARGUMENT...: runs `glidefs` while no server does.
measure() {
    local before
    before=$(requests)
    /usr/bin/python3 - "${@:3}" >peak <<'END'
import resource, subprocess, sys
subprocess.run(["glidefs", *sys.argv[1:]], check=True, stdout=sys.stderr)
print(resource.getrusage(resource.RUSAGE_CHILDREN).ru_maxrss // 1024)
END
    jq -cn "{extents: $1, command: \"$2\", requests: $(($(requests) - before)), peak_mib: $(<peak)}" | tee -a results
}

start_store
bucket=$STORE
for extents in "$SMALL" $((SMALL * 10)); do
    # shellcheck disable=SC2119 # It needs no further settings.
    STORE=$bucket-$extents CACHE_SIZE=8 configure
    sed -i '/^storage.compression/d' glidefs.toml
    copy=$bucket-$extents-copy
    start_server
    glidefs export create db 16 >&2
    write "$extents"
    stop_server
    measure "$extents" backup backup "$copy"
    start_server
    write 1000
    stop_server
    measure "$extents" incremental backup "$copy"
    measure "$extents" verify verify db
    measure "$extents" restore restore --from "$copy" db restored
    rm -r cache
done
jq -se 'group_by(.command) | all(.[1].requests <= 10 * .[0].requests and .[1].peak_mib <= 10 * .[0].peak_mib)' results >/dev/null
