#!/usr/bin/env bash
# GlideFS alone backs up a busy volume, restores from the copy, finds damage with its scrub and heals it.
# shellcheck disable=SC2030,SC2031 # Each further server has its own settings in a subshell.
# shellcheck source=tests/e2e/scenarios/server.sh
. "$(dirname "$0")/server.sh"
API=http://127.0.0.1:8080
COPY=file://$WORK/copy

# fill EXPORT BYTE: publishes 1 MiB of that byte as one segment.
fill() {
    nbd "$1" "h.pwrite(bytes([$2]) * MIB, 0)"
    glidefs export drain "$1"
}

# holds EXPORT BYTE
holds() { nbd "$1" "assert h.pread(MIB, 0) == bytes([$2]) * MIB"; }

# only_segment VOLUME: prints the file of the volume's one segment.
only_segment() {
    local files
    mapfile -t files < <(find s3 -path "*/nbd/$1/seg/*" -type f)
    ((${#files[@]} == 1)) || fail "$1 has ${#files[@]} segments"
    echo "${files[0]}"
}

# corrupt FILE: changes data, but not the size.
corrupt() { printf damage | dd of="$1" bs=1 seek=5000 conv=notrunc status=none; }

metric() { curl -fsS "$API/metrics" | awk -v name="$1" '$1 == name { print $2 + 0 }'; }

start_store
# Exports stay open, so that no maintenance replaces the objects that the steps count.
configure 'servers.nbd.grace_s = 3600'
start_server

step 'a backup during constant writes has every commit that preceded it'
glidefs export create db 1
glidefs export durability db store
curl -fsS -X POST 'http://127.0.0.1:9000/test-control/faults?cloud=1'
# A sync puts a small cut into the root, and a large one into a segment. Until then, the commits are only in the journal.
COMMITS='
import os
SLOT = 128 << 10
def commit(n): return (n + 1).to_bytes(4, "little") * (SLOT // 4 if n % 2 else 1024)'
PATIENCE=600 nbd db "$COMMITS
for n in range(8192):
    h.pwrite(commit(n), n * SLOT)
    h.flush()
    with open('acknowledged', 'a') as file: file.write('.')
    if os.path.exists('stop'): break
else: raise SystemExit('the writes ended before the backups')" &
WRITER=$!
for _ in 1 2 3; do
    eventually json_matches ". > ${before:-0} + 4" stat -c %s acknowledged
    before=$(stat -c %s acknowledged)
    json_matches '.volumes == 1 and .failed == {}' glidefs backup "$COPY" --json
done
touch stop
wait "$WRITER"
curl -fsS -X POST 'http://127.0.0.1:9000/test-control/faults?cloud=0'
refuses 'add a name' glidefs restore --from "$COPY" db
glidefs restore --from "$COPY" db db-restored
nbd db-restored "$COMMITS
found = [h.pread(len(commit(n)), n * SLOT) for n in range(os.path.getsize('acknowledged'))]
kept = sum(any(page) for page in found)
assert kept >= $before and found[:kept] == [commit(n) for n in range(kept)], kept"

step 'a dump from the copy leaves it a backup target'
glidefs export create web 0.01
fill web 1
glidefs snapshot take web first
glidefs backup "$COPY" --keep-deleted-days 1
mkdir reader
(
    cd reader
    WORK=$PWD STORE=$COPY AWS='' configure 'servers.api.address = "127.0.0.1:8081"'
    export GLIDEFS_API=http://127.0.0.1:8081 LOG=$WORK/n1/logs/reader.log
    start_server
    glidefs dump web web.raw --length 1048576
    stop_server
)
head -c 1M /dev/zero | tr '\0' '\1' | cmp - reader/web.raw
glidefs backup "$COPY"

step 'the copy keeps overwritten and purged data for the time that it remembers'
first=$(date -u +%FT%T.%3NZ)
fill web 2
glidefs backup "$COPY"
glidefs export delete web --purge
eventually prints '' find s3 -path '*/nbd/web/seg/*' -type f
glidefs backup "$COPY"
glidefs restore --from "$COPY" web
holds web 2
glidefs restore --from "$COPY" web web-earlier --at "$first"
holds web-earlier 1
glidefs restore --from "$COPY" web@first web-first
holds web-first 1
glidefs backup "$COPY" --keep-deleted-days 0
refuses 'the copy has no' glidefs restore --from "$COPY" web@first too-late

step 'a purge makes room in a copy that is too full for new data'
mkdir small
mount -t tmpfs -o size=1600K tmpfs small
(
    mkdir other
    cd other
    WORK=$PWD STORE=file://$PWD/store AWS='' configure 'servers.api.address = "127.0.0.1:8081"'
    export GLIDEFS_API=http://127.0.0.1:8081 LOG=$WORK/n1/logs/other.log
    small=file://$WORK/small/copy WORK=$PWD
    start_server
    for name in new old; do glidefs export create "$name" 0.01; done
    fill old 7
    glidefs backup "$small"
    fill new 8
    glidefs export delete old --purge
    eventually prints '' find store -path '*/nbd/old/seg/*' -type f
    refuses 'No space left' glidefs backup "$small"
    glidefs backup "$small"
    json_matches 'keys == ["new"]' glidefs restore --from "$small" --list --json
    stop_server
)

step 'the copy heals a snapshot, which the cache cannot'
glidefs export create logs 0.01
fill logs 3
segment=$(only_segment logs)
glidefs snapshot take logs nightly
fill logs 4
glidefs gc run logs
glidefs backup "$COPY"
rm "$segment"
exits 1 glidefs verify logs@nightly
refuses 'logs@nightly` is damaged in the source' glidefs backup "$COPY"
exits 1 glidefs repair logs
json_matches '.healed_objects == 1 and .damaged == {}' glidefs repair logs --from "$COPY" --json
glidefs verify logs@nightly

step 'a backup with --verify replaces a damaged object in the copy'
copied=copy/nbd/${segment#*/nbd/}
corrupt "$copied"
refuses 'nothing was restored' glidefs restore --from "$COPY" logs@nightly logs-restored
glidefs backup "$COPY" --verify
cmp "$segment" "$copied"
glidefs restore --from "$COPY" logs@nightly logs-restored
holds logs-restored 3

step 'the cache heals data that the copy lacks'
glidefs export create mail 0.01
fill mail 5
rm "$(only_segment mail)"
refuses 'mail` was not backed up' glidefs backup "$COPY"
json_matches '.healed_bytes == 1048576 and .damaged == {}' glidefs repair mail --from "$COPY" --json
glidefs export create queue 0.01
fill queue 6
glidefs backup "$COPY"
stop_server
rm -r cache
configure 'scrub = { interval_s = 1, bytes_per_s = 1073741824 }'
start_server
holds mail 5

step 'the scrub finds damage'
eventually json_matches '.finished_ms > 0 and .damaged == {}' curl -fsS "$API/api/scrub"
prints 0 metric glidefs_scrub_damaged
corrupt "$(only_segment queue)"
eventually json_matches '.damaged | keys == ["queue"]' curl -fsS "$API/api/scrub"
prints 1 metric glidefs_scrub_damaged

step 'without the cache and the copy, the exit code of a repair reports the loss'
exits 1 glidefs repair queue
json_matches '.lost_bytes > 0' glidefs repair queue queue-rest --json
exits 1 glidefs repair queue queue-strict --fail-on-loss
exits 2 glidefs repair absent

step 'the scrub notices a repair'
glidefs repair queue queue-whole --from "$COPY" --fail-on-loss
holds queue-whole 6
holds queue 6
eventually prints 0 metric glidefs_scrub_damaged
stop_server
