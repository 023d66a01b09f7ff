#!/usr/bin/env bash
# `store` durability on a slow store. The arguments name the checks to run. durable.sh covers Blixard's class on top of it.
# The check `released` needs RELEASED, the path of the `glidefs` of release 0.3.0.
# shellcheck source=tests/e2e/scenarios/faults.sh
. "$(dirname "$0")/faults.sh"
# shellcheck source=tests/e2e/scenarios/ceph.sh
. "$SCENARIOS/ceph.sh"
PATIENCE=150
# With this delay, only a flush can save a write.
SETTINGS='sync_delay_ms = 600000'

# nbd N EXPORT PYTHON
nbd() {
    timeout "$PATIENCE" /usr/bin/python3 -u -m nbd -u "nbd+unix:///$2?socket=$WORK/g$1/socket" \
        -c 'import random; page = lambda number: random.Random(number).randbytes(4096)' -c "$3"
}

# destroy N: ends the server like a power cut, and removes its cache.
destroy() {
    kill -KILL "$(<"g$1/pid")"
    eventually exits 1 kill -0 "$(<"g$1/pid")"
    rm -r "g$1/cache"
}

# take_over N EXPORT [OPTION...]
take_over() { glidefs_on "$1" export promote "${@:2}" --force --expected-epoch "$(glidefs_on "$1" export get "$2" --json | jq .epoch)"; }

has_lines() { (($(wc -l <"$1") >= $2)); }
root_format() { od -An -tu1 -j8 -N1 "volumes/nbd/$1/root" | tr -d ' '; }

# kill_rounds EXPORT COMMAND...: destroys the server under a client, after the command. Record N is page N. Every 40th comes with a
# write that is too large for the journal.
kill_rounds() {
    local round client last=0
    start_glidefs 1 "$BUCKET/volumes" "$SETTINGS"
    glidefs_on 1 export create "$1" 1
    nbd 1 "$1" 'h.pwrite(page(0), 0); h.flush()'
    glidefs_on 1 export durability "$1" store
    for ((round = 0; round < ${ROUNDS:-3}; round++)); do
        : >acknowledged
        nbd 1 "$1" "
for number in range($last + 1, $last + 30000):
    h.pwrite(page(number), number * 4096)
    if number % 40 == 0: h.pwrite(page(number) * (256 if number % 400 else 1280), 512 << 20)
    h.flush()
    print(number)" >acknowledged 2>client.log &
        client=$!
        await_records $((20 + RANDOM % 30))
        "${@:2}"
        destroy 1
        exits 1 wait "$client"
        last=$(tail -n 1 acknowledged)
        start_glidefs 1 "$BUCKET/volumes" "$SETTINGS"
        take_over 1 "$1"
        nbd 1 "$1" "assert all(h.pread(4096, number * 4096) == page(number) for number in range($last + 1))"
    done
    grep -q "replayed the journal.*$1" g1/glidefs.log
}

await_records() { eventually has_lines acknowledged $(($(wc -l <acknowledged) + $1)); }

# interrupt ENDPOINT EXPORT: the bucket fails until the server notices, and returns.
interrupt() {
    local errors
    errors=$(grep -c 'cannot write the journal' g1/glidefs.log || true)
    S3_ENDPOINT=$1 s3_set outage=1
    eventually json_matches ". > $errors" grep -c 'cannot write the journal' g1/glidefs.log
    # The volume's own bucket takes the flushes meanwhile.
    [[ $1 == "$S3_ENDPOINT" ]] || await_records 3
    S3_ENDPOINT=$1 s3_set outage=0
    eventually is_journaling 1 "$2"
    await_records 5
}

check_outage() {
    ROUNDS=1 kill_rounds interrupted interrupt "$S3_ENDPOINT" interrupted
    destroy 1
}

check_second_bucket() {
    local fast=http://192.0.2.254:9001 plain=$SETTINGS
    local SETTINGS="$plain
[journal]
url = '$BUCKET/fast'
endpoint = '$fast'"
    mkdir fast
    (s3server fast 9001 --bind 192.0.2.254 --profile instant --set delay_ms=5 >/dev/null 2>fast.log &)
    write_glidefs_conf 1 "$BUCKET/volumes" "$SETTINGS"
    eventually curl -fsS "$fast/test-control/faults"
    glidefs check -c g1/glidefs.toml | grep 'journal bucket.* ms'
    S3_ENDPOINT=$fast s3_set careless=1
    refuses If-None-Match glidefs check -c g1/glidefs.toml
    S3_ENDPOINT=$fast s3_set careless=0
    ROUNDS=${ROUNDS:-2} kill_rounds ledger interrupt "$fast" ledger

    step 'a drill on a backup copy leaves the journal alone, and a restored cache gets its writes back'
    glidefs backup -c g1/glidefs.toml "$BUCKET/drill"
    nbd 1 ledger 'h.pwrite(page(3), 0); h.flush()'
    eventually is_journaling 1 ledger
    start_glidefs 2 "$BUCKET/drill" "$SETTINGS"
    nbd 2 ledger 'h.pwrite(page(9), 0); h.flush()'
    eventually is_journaling 2 ledger
    glidefs_on 2 export detach ledger
    destroy 2
    kill -STOP "$(<g1/pid)"
    cp -a g1/cache old-cache
    kill -CONT "$(<g1/pid)"
    nbd 1 ledger 'h.pwrite(page(4), 0); h.flush()'
    destroy 1
    mv old-cache g1/cache
    start_glidefs 1 "$BUCKET/volumes" "$SETTINGS"
    nbd 1 ledger 'assert h.pread(4096, 0) == page(4)'

    step 'a node without the bucket takes over only on request'
    nbd 1 ledger 'h.pwrite(page(1), 0); h.flush()'
    eventually is_journaling 1 ledger
    start_glidefs 2 "$BUCKET/volumes" "$plain"
    refuses journal.url take_over 2 ledger
    nbd 1 ledger 'h.pwrite(page(2), 0); h.flush()'
    destroy 1
    take_over 2 ledger --without-journal
    nbd 2 ledger 'assert h.pread(4096, 0) == page(1)'
    destroy 2
}

check_kills() {
    local puts
    kill_rounds db true

    step 'a fork inherits it'
    glidefs_on 1 fork db copy
    nbd 1 copy 'h.pwrite(page(7), 0, nbd.CMD_FLAG_FUA)'
    destroy 1
    start_glidefs 1 "$BUCKET/volumes" "$SETTINGS"
    take_over 1 copy
    nbd 1 copy 'assert h.pread(8192, 0) == page(7) + page(1)'

    step 'a small flush is one request'
    nbd 1 copy 'h.pwrite(page(8), 0); h.flush()'
    eventually is_journaling 1 copy
    puts=$(s3_counts | jq .put)
    nbd 1 copy 'for number in range(5): h.pwrite(page(number), 0); h.flush()'
    # One request in 100 is slow enough to be repeated.
    json_matches ".put - $puts | . == 5 or . == 6" s3_counts

    step 'a repaired copy has the durability, without the journal of its source'
    glidefs repair -c g1/glidefs.toml copy repaired
    json_matches '.durability == "store"' glidefs_on 1 export durability repaired --json
    prints 4 root_format repaired

    step 'a drain leaves a released format'
    prints 5 root_format copy
    glidefs_on 1 export drain copy
    prints 4 root_format copy
    glidefs_on 1 export durability copy local
    glidefs_on 1 export drain copy
    prints 1 root_format copy
    destroy 1
}

check_released() {
    start_glidefs 2 "$BUCKET/volumes" 'sync_delay_ms = 100'
    glidefs_on 2 export create small 1
    nbd 2 small 'h.pwrite(page(1), 0)'
    eventually prints 4 root_format small
    GLIDEFS=$RELEASED start_glidefs 3 "$BUCKET/volumes"
    refuses 'or later' glidefs_on 3 export promote small --force --expected-epoch 1
    glidefs_on 2 export drain small
    take_over 3 small
    nbd 3 small 'assert h.pread(4096, 0) == page(1)'
    destroy 2
    destroy 3
}

start_s3
run_steps "$@"
