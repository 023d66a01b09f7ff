#!/usr/bin/env bash
# `glidefs diff` and the NBD dirty bitmap give an incremental backup that equals the snapshot, and read no data.
# `short` leaves out the random writes.
# shellcheck disable=SC2016 # The backticks are text.
# shellcheck source=tests/e2e/scenarios/server.sh
. "$(dirname "$0")/server.sh"

uri() { echo "nbd+unix:///$1?socket=$WORK/nbd.sock"; }
ranges() { glidefs diff --json "$@" | jq -c '[.ranges[] | [.offset, .length, .zero]]'; }
dirty() { nbdinfo --json --map="qemu:dirty-bitmap:$1" "$(uri "$2")" | jq -c '[.[] | select(.type == 1) | [.offset, .length]]'; }

configure 'storage.encryption_password = "scenario"'
start_server
glidefs export create disk 100
nbd disk 'for n in range(8): h.pwrite(data, n * MIB)'
glidefs snapshot take disk one
glidefs export grow disk 200
nbd disk 'h.pwrite(data[:512], 4096 + 512); h.trim(MIB, 2 * MIB); h.pwrite(data[:8192], 64 * MIB - 4096); h.pwrite(data[:4096], 150 << 30)'
glidefs snapshot take disk two

step 'writes, trims and growth'
prints '[[4096,4096,false],[2097152,1048576,true],[67104768,8192,false],[161061273600,4096,false]]' ranges disk@one disk@two
prints '[[4096,4096],[2097152,1048576],[67104768,8192],[161061273600,4096]]' dirty disk@one disk@two
prints 'No changes' glidefs diff disk@two disk@two
glidefs fork disk@two fork
prints '[]' ranges disk@two fork
json_matches '.[0].io.reads == 0 and .[0].io.miss_pages == 0' glidefs export list --json

step 'both contexts on one connection'
/usr/bin/python3 -m nbd -c 'h.add_meta_context("base:allocation"); h.add_meta_context("qemu:dirty-bitmap:disk@one")' \
    -c "h.connect_uri('$(uri disk@two)'); found = {}" \
    -c 'h.block_status(8192, 512, lambda context, at, extents, error: found.update({context: extents}))' \
    -c 'assert found == {"base:allocation": [8192, 0], "qemu:dirty-bitmap:disk@one": [3584, 0, 4096, 1, 512, 0]}, found'

step 'what cannot be compared is refused'
refuses 'no snapshot `none`' glidefs diff disk@none disk@two
refuses 'no export `none`' glidefs diff disk@one none
refuses 'no snapshot' qemu-img info --image-opts "driver=nbd,server.type=unix,server.path=$WORK/nbd.sock,export=disk@two,x-dirty-bitmap=qemu:dirty-bitmap:disk@none"
nbd disk 'h.pwrite(data, 0)'
refuses 'unpublished writes' glidefs diff disk@one disk

[[ ${1:-} != short ]] || exit 0
step 'an incremental backup after random writes and garbage collection'
glidefs export create random 0.25
for round in 1 2 3; do
    nbd random "r = random.Random($round)
for n in range(12000):
    at, size = r.randrange(500000) * 512, r.choice([512, 4096, 12288])
    h.trim(size, at) if n % 5 == 0 else h.pwrite(data[n:n + size], at)"
    ((round < 3)) || glidefs gc run random
    glidefs snapshot take random "s$round"
    [[ -e backup.raw ]] || { nbdcopy "$(uri random@s1)" backup.raw && continue; }
    for list in ranges dirty; do
        cp backup.raw "$list.raw"
        "$list" "random@s$((round - 1))" "random@s$round" >changes.json
        nbd "random@s$round" "import json
with open('$list.raw', 'r+b') as backup:
    for at, size, *_ in json.load(open('changes.json')):
        for part in range(at, at + size, MIB):
            backup.seek(part)
            backup.write(h.pread(min(MIB, at + size - part), part))"
        nbdcopy "$(uri "random@s$round")" - | cmp - "$list.raw"
    done
    mv ranges.raw backup.raw
done
step passed
