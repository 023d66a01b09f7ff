#!/usr/bin/env bash
# `store` durability and inline data, under faults that users of similar tools have reported. $STEPS selects checks.
# Each check has its own servers and its own prefix in the bucket. With the argument `inline`, there is no journal.
# shellcheck source=tests/e2e/scenarios/cluster.sh
. "$(dirname "$0")/cluster.sh"
# shellcheck source=tests/e2e/scenarios/ceph.sh
. "$SCENARIOS/ceph.sh"
PATIENCE=60
# With this delay, only a flush can save a write.
SETTINGS='sync_delay_ms = 600000'
MODE=${1:-journal}
# Page N holds page(N), unless a check says otherwise. A commit of 128 pages is too large for the root.
PRELUDE='
import os, random, time
def page(number): return random.Random(number).randbytes(4096)
def pages(first, end): return b"".join(map(page, range(first, end)))
def commit(first, end): h.pwrite(pages(first, end), first * 4096); h.flush()
def expect(end): assert h.pread(end * 4096, 0) == pages(0, end), f"the first {end} pages differ"
'

# nbd N EXPORT PYTHON
nbd() { timeout "$PATIENCE" /usr/bin/python3 -u -m nbd -u "nbd+unix:///$2?socket=$WORK/g$1/socket" -c "$PRELUDE" -c "$3"; }

# serve N: starts a server on the current prefix.
serve() { start_glidefs "$1" "$BUCKET/$PREFIX" "$SETTINGS
[journal]
enabled = $([[ $MODE == journal ]] && echo true || echo false)"; }

# destroy N: kills the server like a power cut, and removes its cache.
destroy() {
    kill -KILL "$(<"g$1/pid")"
    eventually exits 1 kill -0 "$(<"g$1/pid")"
    rm -r "g$1/cache" "g$1/pid"
}

# begin [DURABILITY]: removes the previous check's servers, and starts server 1 with the export `db`.
begin() {
    local server
    for server in 1 2; do [[ ! -e g$server/pid ]] || destroy "$server"; done
    PREFIX=${FUNCNAME[1]#check_}
    serve 1
    glidefs_on 1 export create db 1
    glidefs_on 1 export durability db "${1:-store}"
}

# take_over N EXPORT
take_over() {
    local epoch
    epoch=$(glidefs_on "$1" export get "$2" --json | jq .epoch)
    glidefs_on "$1" export promote "$2" --force --expected-epoch "$epoch"
}

# fail_over N EXPORT: replaces the server with one that has an empty cache, and takes over the export there.
fail_over() {
    destroy "$1"
    serve "$1"
    take_over "$1" "$2"
}

root_format() { od -An -tu1 -j8 -N1 "$PREFIX/nbd/$1/root" | tr -d ' '; }
is_inline() { (($(root_format "$1") == 4 && $(stat -c %s "$PREFIX/nbd/$1/root") > 4096)); }

# lacks_segments EXPORT: some flushed writes are only in the root or the journal.
lacks_segments() { if [[ $MODE == inline ]]; then is_inline "$1"; else eventually prints 5 root_format "$1"; fi; }

# publish EXPORT: readers on other servers do not see the journal, so they wait for a sync.
publish() { eventually json_matches '.dirty_bytes == 0' glidefs_on 1 export get "$1" --json; }

# puts_at_most COUNT COMMAND...
puts_at_most() {
    local before
    before=$(s3_counts | jq .put)
    "${@:2}"
    json_matches ".put - $before <= $1" s3_counts
}

# Commits one page after another to `db` on server 1, in the background.
start_writer() {
    : >acknowledged
    nbd 1 db '
for number in range(3000):
    commit(number, number + 1)
    print(number)
    time.sleep(0.02)' >acknowledged 2>writer.log &
    WRITER=$!
}
commits() { wc -l <acknowledged; }
has_commits() { (($(commits) >= $1)); }
await_commits() { eventually has_commits $(($(commits) + $1)); }

# Destroys server 1 under the writer, and expects every acknowledged commit on its replacement.
fail_over_under_load() {
    fail_over 1 db
    exits 1 wait "$WRITER"
    nbd 1 db "expect($(commits))"
}

# After switches in both directions under load, `store` keeps every acknowledged write, also those from before the switch.
check_switch_under_load() {
    local durability
    begin local
    start_writer
    for durability in store local store; do
        await_commits 3
        glidefs_on 1 export durability db "$durability"
    done
    await_commits 3
    fail_over_under_load
}

# A group whose PUTs lose their responses does not fence itself, and a flush of one member covers earlier writes to the other.
check_lost_responses() {
    begin
    glidefs_on 1 export create data 1
    glidefs_on 1 group set db data
    nbd 1 db 'commit(0, 1)'
    s3_set after_every=3
    nbd 1 db "
data = nbd.NBD()
data.connect_uri('nbd+unix:///data?socket=$WORK/g1/socket')
for number in range(8):
    data.pwrite(pages(number * 8, number * 8 + 8), number * 8 * 4096)
    commit(number + 1, number + 2)"
    s3_set after_every=0
    fail_over 1 db
    nbd 1 db 'expect(9)'
    nbd 1 data 'expect(64)'
}

# After a takeover and a garbage collection, the old owner fails its client's flush and damages nothing.
check_fenced_writer() {
    local client
    begin
    serve 2
    nbd 1 db '
for first in range(0, 40, 10): commit(first, first + 10)
open("stale-ready", "w").close()
for _ in range(1000):
    if os.path.exists("stale-resume"): break
    time.sleep(0.05)
try:
    h.pwrite(page(0) * 128, 0)
    h.flush()
except nbd.Error:
    pass
else:
    raise AssertionError("the old owner acknowledged a flush")' &
    client=$!
    eventually test -e stale-ready
    lacks_segments db
    take_over 2 db
    nbd 2 db 'commit(40, 168); commit(168, 169)'
    glidefs_on 2 gc run db
    touch stale-resume
    wait "$client"
    glidefs verify -c g2/glidefs.toml db
    nbd 2 db 'expect(169)'
}

# Flushes without writes cost no PUT, concurrent ones share PUTs, and rewrites of one page do not grow the root.
check_request_cost() {
    begin
    nbd 1 db 'commit(0, 1)'
    lacks_segments db
    puts_at_most 0 nbd 1 db 'for _ in range(100): h.flush(); time.sleep(0.01)'
    puts_at_most 15 nbd 1 db 'for _ in range(12): commit(0, 1)'
    json_matches '. < 16384' stat -c %s "$PREFIX/nbd/db/root"
    puts_at_most "$([[ $MODE == inline ]] && echo 4 || echo 10)" nbd 1 db '
buffers = [nbd.Buffer.from_bytearray(bytearray(page(number))) for number in range(16)]
cookies = [h.aio_pwrite(it, number * 4096, flags=nbd.CMD_FLAG_FUA) for number, it in enumerate(buffers)]
for _ in range(1000):
    if h.aio_in_flight(): h.poll(1000)
assert all(map(h.aio_command_completed, cookies))'
    fail_over 1 db
    nbd 1 db 'expect(16)'
}

# A flush waits out an outage without an error, and an upgrade afterwards keeps the connection and the durability.
check_upgrade_after_outage() {
    local before
    begin
    start_writer
    await_commits 3
    s3_set outage=1
    before=$(commits)
    eventually json_matches '.io.sync_errors > 0' glidefs_on 1 export get db --json
    # One commit may have been in the store already, and the writer may not have printed the one before it.
    json_matches ". <= $before + 2" commits
    s3_set outage=0
    await_commits 2
    glidefs_on 1 upgrade
    await_commits 3
    fail_over_under_load
}

# A flush after trimming an empty disk succeeds, and flushed trims and zeroes keep hiding both stored and inline data.
check_trims() {
    begin
    nbd 1 db '
h.trim(1 << 30, 0); h.flush()
commit(0, 128)
commit(128, 132)
h.trim(4 * 4096, 126 * 4096); h.flush()
h.zero(512, 4096 + 512, nbd.CMD_FLAG_FUA)
commit(127, 128)'
    lacks_segments db
    glidefs_on 1 gc run db
    nbd 1 db 'h.zero(4096, 131 * 4096); h.flush()'
    fail_over 1 db
    nbd 1 db '
wanted = bytearray(pages(0, 132))
for start, length in (4096 + 512, 512), (126 * 4096, 4096), (128 * 4096, 2 * 4096), (131 * 4096, 4096):
    wanted[start:start + length] = bytes(length)
assert h.pread(len(wanted), 0) == wanted'
}

# A restore to a snapshot from before a resize keeps the new space usable and durable, and saves the inline data that it replaces.
check_restore_after_resize() {
    begin
    nbd 1 db 'commit(0, 4)'
    glidefs_on 1 snapshot take db small
    glidefs_on 1 export grow db 2
    nbd 1 db 'h.pwrite(page(9), 0); h.pwrite(page(8), 1 << 30); h.flush()'
    lacks_segments db
    glidefs_on 1 snapshot restore db small --before grown
    nbd 1 db '
expect(4)
assert h.pread(4096, 1 << 30) == bytes(4096)
h.pwrite(page(7), (2 << 30) - 4096); h.flush()'
    fail_over 1 db
    nbd 1 db 'expect(4); assert h.pread(4096, (2 << 30) - 4096) == page(7)'
    nbd 1 db@grown 'assert h.pread(8192, 0) + h.pread(4096, 1 << 30) == page(9) + page(1) + page(8)'
}

# A fork of a fork keeps inherited inline data and durability after both ancestors are purged.
check_fork_chain() {
    local SETTINGS=$SETTINGS
    [[ $MODE == inline ]] || SETTINGS='sync_delay_ms = 500'
    begin
    serve 2
    nbd 1 db 'commit(0, 128); commit(128, 130)'
    publish db
    # The owner would drain first, which moves the inline data to a segment.
    glidefs_on 2 fork db child
    glidefs_on 2 fork child grandchild
    [[ $MODE == journal ]] || is_inline grandchild
    glidefs_on 1 export delete db --purge
    glidefs_on 2 export delete child --purge
    nbd 2 grandchild 'expect(130); commit(130, 131)'
    destroy 2
    take_over 1 grandchild
    nbd 1 grandchild 'expect(131)'
}

# An incremental backup has the inline data from both sides of a key renewal, and flushes to the restored copy are durable.
check_restored_backup() {
    local SETTINGS=$SETTINGS
    [[ $MODE == inline ]] || SETTINGS='sync_delay_ms = 5000'
    begin
    nbd 1 db 'commit(0, 2)'
    glidefs backup -c g1/glidefs.toml "$BUCKET/backup-copy"
    glidefs key renew-data db -c g1/glidefs.toml
    nbd 1 db 'commit(2, 4)'
    lacks_segments db
    glidefs backup -c g1/glidefs.toml "$BUCKET/backup-copy"
    PREFIX=backup-copy
    fail_over 1 db
    nbd 1 db 'expect(4); commit(4, 6)'
    fail_over 1 db
    nbd 1 db 'expect(6)'
}

# With one write a second per key, no flush fails, and a prepared target gets the writes made after its prepare.
check_throttled_handover() {
    local before
    begin
    serve 2
    nbd 1 db 'commit(0, 2)'
    glidefs_on 2 export prepare db
    before=$(s3_counts | jq .throttled)
    s3_set one_write_per_second=1
    nbd 1 db 'for number in range(2, 5): commit(number, number + 1)'
    glidefs_on 1 export detach db
    glidefs_on 2 export promote db
    nbd 2 db 'expect(5); commit(5, 6)'
    s3_set one_write_per_second=0
    [[ $MODE == journal ]] || json_matches ".throttled > $before" s3_counts
    fail_over 2 db
    nbd 2 db 'expect(6)'
}

start_s3
run_steps switch_under_load lost_responses fenced_writer request_cost upgrade_after_outage trims restore_after_resize \
    fork_chain restored_backup throttled_handover
