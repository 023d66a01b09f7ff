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

# take_over N EXPORT
take_over() { glidefs_on "$1" export promote "$2" --force --expected-epoch "$(glidefs_on "$1" export get "$2" --json | jq .epoch)"; }

has_lines() { (($(wc -l <"$1") >= $2)); }
root_format() { od -An -tu1 -j8 -N1 "volumes/nbd/$1/root" | tr -d ' '; }

# Record N is page N. Every 40th comes with a write that is too large for the root.
check_kills() {
    local round client puts last=0
    start_glidefs 1 "$BUCKET/volumes" "$SETTINGS"
    glidefs_on 1 export create db 1
    nbd 1 db 'h.pwrite(page(0), 0); h.flush()'
    glidefs_on 1 export durability db store
    for ((round = 0; round < ${ROUNDS:-3}; round++)); do
        : >acknowledged
        nbd 1 db "
for number in range($last + 1, $last + 5000):
    h.pwrite(page(number), number * 4096)
    if number % 40 == 0: h.pwrite(page(number) * 256, 512 << 20)
    h.flush()
    print(number)" >acknowledged 2>client.log &
        client=$!
        eventually has_lines acknowledged $((20 + RANDOM % 30))
        destroy 1
        exits 1 wait "$client"
        last=$(tail -n 1 acknowledged)
        start_glidefs 1 "$BUCKET/volumes" "$SETTINGS"
        take_over 1 db
        nbd 1 db "assert h.pread(($last + 1) * 4096, 0) == b''.join(map(page, range($last + 1)))"
    done

    step 'a fork inherits it'
    glidefs_on 1 fork db copy
    nbd 1 copy 'h.pwrite(page(7), 0, nbd.CMD_FLAG_FUA)'
    destroy 1
    start_glidefs 1 "$BUCKET/volumes" "$SETTINGS"
    take_over 1 copy
    nbd 1 copy 'assert h.pread(8192, 0) == page(7) + page(1)'

    step 'a small flush is one request'
    nbd 1 copy 'h.pwrite(page(8), 0); h.flush()'
    puts=$(s3_counts | jq .put)
    nbd 1 copy 'for number in range(5): h.pwrite(page(number), 0); h.flush()'
    json_matches ".put == $puts + 5" s3_counts

    step 'with local durability, a drain leaves the released format'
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
