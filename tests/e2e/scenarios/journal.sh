#!/usr/bin/env bash
# GlideFS on real Ceph, without guests: the RADOS store, and the journal behind `ceph` durability.
# STEPS selects among the checks on the last line.
# shellcheck source=tests/e2e/scenarios/cluster.sh
. "$(dirname "$0")/cluster.sh"
# shellcheck source=tests/e2e/scenarios/ceph.sh
. "$SCENARIOS/ceph.sh"
export CEPH_CONF="$WORK/ceph/ceph.conf"
# These checks are about Ceph. storage.sh and postgres-failover.sh combine it with a slow object store.
STORE="file://$WORK/store"
# With this delay, only the journal or a fallback can save a flushed write.
JOURNALED="sync_delay_ms = 600000
durability = 'ceph'
[ceph]
conf = '$CEPH_CONF'
user = 'glidefs'
pool = 'journal'"

setup() {
    start_ceph 1
    ceph osd pool create journal
    ceph osd pool create store
    ceph auth get-or-create client.glidefs mon 'allow r' osd 'allow rw pool=journal, allow rw pool=store' >ceph/client.glidefs.keyring
    start_glidefs 1 "$STORE" "$JOURNALED"
    start_glidefs 2 "$STORE" "$JOURNALED"
}

check_contract() { contract rados://store/contract --endpoint "$CEPH_CONF" --user glidefs; }

check_configuration() {
    write_glidefs_conf 3 rados://store/volumes "${JOURNALED/journal/absent}"
    refuses "cannot open Ceph pool \`absent\`" glidefs check -c g3/glidefs.toml
    write_glidefs_conf 3 rados://store/volumes "$JOURNALED"
    glidefs check -c g3/glidefs.toml
}

check_store() {
    start_glidefs 3 rados://store/volumes "$JOURNALED"
    create 3 stored
    nbd 3 stored 'h.pwrite(page * 2048, 0)'
    glidefs_on 3 export drain stored
    destroy 3
    start_glidefs 3 rados://store/volumes "$JOURNALED"
    take_over 3 stored
    nbd 3 stored 'assert h.pread(8 << 20, 0) == page * 2048'
    glidefs_on 3 export detach stored
    destroy 3
}

check_takeover() {
    local object
    create 1 db
    nbd 1 db 'h.pwrite(page * 64, 0); h.zero(4096, 4096); h.flush(); h.pwrite(page[:512], 4608, nbd.CMD_FLAG_FUA)'
    prints 0 metric 1 db fallback_flushes_total
    destroy 1

    step 'the journal has the writes, but no plaintext'
    for object in $(rados -p journal ls); do rados -p journal get "$object" -; done >journal.bytes
    (($(wc -c <journal.bytes) > 64 * 4096))
    exits 1 grep -q plaintext journal.bytes

    step 'a server without [ceph] refuses the volume'
    start_glidefs 4 "$STORE"
    refuses ceph.pool take_over 4 db
    destroy 4

    step 'another server replays the journal, and a detach removes it'
    take_over 2 db
    nbd 2 db 'assert h.pread(64 * 4096, 0) == page + bytes(512) + page[:512] + bytes(3072) + page * 62'
    grep 'replayed the journal' g2/glidefs.log
    glidefs_on 2 export detach db
    eventually prints '' rados -p journal ls
    start_glidefs 1 "$STORE" "$JOURNALED"
}

check_fencing() {
    local client
    create 1 fenced
    mkfifo resume
    # The client stays connected. Its write precedes the takeover, so only the flush can fail.
    refuses nbd_flush nbd 1 fenced 'h.pwrite(page, 0); h.flush(); h.pwrite(b"late" * 1024, 0); open("resume").read(); h.flush()' &
    client=$!
    take_over 2 fenced 3>resume
    wait "$client"
    nbd 2 fenced 'assert h.pread(4096, 0) == page'
    glidefs_on 2 export detach fenced
}

check_fork() {
    start_glidefs 5 "$STORE" "${JOURNALED/durability = \'ceph\'/}"
    glidefs_on 5 export create source 1
    glidefs_on 5 export durability source ceph
    glidefs_on 5 fork source copy
    nbd 5 copy 'h.flush()'
    eventually is_journaling 5 copy
    nbd 5 copy 'h.pwrite(page, 0); h.flush()'
    destroy 5
    take_over 2 copy
    nbd 2 copy 'assert h.pread(4096, 0) == page'
    glidefs_on 2 export detach copy
}

check_lost_journal() {
    local object
    create 1 orphan
    nbd 1 orphan 'h.pwrite(page, 0); h.flush()'
    destroy 1
    for object in $(rados -p journal ls); do rados -p journal rm "$object"; done
    refuses --without-journal take_over 2 orphan
    take_over 2 orphan --without-journal
    glidefs_on 2 export delete orphan --purge
    start_glidefs 1 "$STORE" "$JOURNALED"
}

check_damaged_log() {
    local file offset
    create 1 damaged
    nbd 1 damaged 'h.pwrite(page, 0); h.flush(); h.pwrite(b"spoiled " * 512, 4096); h.flush(); h.pwrite(page, 8192); h.flush()'
    kill -KILL "$(<g1/pid)"
    eventually test ! -e "/proc/$(<g1/pid)"
    # Recovery would otherwise restore the page from there.
    find g1/cache -name ring -delete
    IFS=: read -r file offset _ < <(grep -rabom 1 'spoiled ' g1/cache)
    printf 'rotten' | dd of="$file" bs=1 seek=$((offset + 64)) conv=notrunc status=none
    start_glidefs 1 "$STORE" "$JOURNALED"
    glidefs_on 1 export accept-loss damaged --kept-seq "$(glidefs_on 1 export get damaged --json | jq -e .damage.kept_seq)"
    nbd 1 damaged 'assert h.pread(12288, 0) == page + b"spoiled " * 512 + page'
    glidefs_on 1 export detach damaged
}

check_full() {
    create 1 full
    nbd 1 full 'h.pwrite(page, 4096); h.flush()'
    ceph osd pool set-quota journal max_objects 1
    eventually ceph_matches '.checks | has("POOL_FULL")' health
    expect_fallback full
    eventually is_down_after_flush full
    ceph osd pool set-quota journal max_objects 0
    eventually prints 1 metric 1 full up
    glidefs_on 1 export detach full
}

# A full pool still accepts a new, empty journal, so the gauge is down only from a flush until the next retry.
is_down_after_flush() {
    nbd 1 "$1" 'h.pwrite(page, 0); h.flush()'
    prints 0 metric 1 "$1" up
}

check_outage() {
    create 1 outage
    create 1 unjournaled
    glidefs_on 1 export durability unjournaled local
    kill -STOP "$(<ceph/run/osd.0.pid)"
    expect_fallback outage
    nbd 1 unjournaled 'h.pwrite(page, 0); h.flush()'
    destroy 1
    kill -CONT "$(<ceph/run/osd.0.pid)"
    take_over 2 outage
    nbd 2 outage 'assert h.pread(4096, 0) == page'
}

# Server 2 does not own the export, so it reads only published data.
expect_fallback() {
    nbd 1 "$1" 'h.pwrite(page, 0); h.flush()'
    (($(metric 1 "$1" fallback_flushes_total) > 0))
    nbd 2 "$1" 'assert h.is_read_only() and h.pread(4096, 0) == page'
}

# The following functions take the number of a server, then an export.
create() {
    glidefs_on "$1" export create "$2" 1
    nbd "$1" "$2" 'h.flush()'
    eventually is_journaling "$1" "$2"
}

destroy() {
    kill -KILL "$(<"g$1/pid")"
    eventually test ! -e "/proc/$(<"g$1/pid")"
    rm -r "g$1/cache"
}

take_over() { glidefs_on "$1" export promote "${@:2}" --force --expected-epoch "$(glidefs_on "$1" export get "$2" --json | jq .epoch)"; }
nbd() { timeout 60 /usr/bin/python3 -m nbd -u "nbd+unix:///$2?socket=g$1/socket" -c 'page = b"guest plaintext " * 256' -c "$3"; }
metric() { curl -fsS "http://127.0.0.1:$((8080 + $1))/metrics" | awk -v name="glidefs_export_journal_$3{export=\"$2\"}" '$1 == name { print $2 + 0 }'; }

setup
run_steps contract configuration store takeover fencing fork lost_journal damaged_log full outage
