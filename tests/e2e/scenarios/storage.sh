#!/usr/bin/env bash
# Blixard on real Ceph: pools, storage classes, CephFS and buckets. The argument `short` uses each storage class once, on one node.
# STEPS selects among the checks in CHECKS. `snapshots`, `migration`, `failover` and `keys` need the VM that `boot` creates.
# `teams` needs the gateway that `bucket` starts.
# shellcheck disable=SC2016 # The guests expand these variables.
# shellcheck source=tests/e2e/scenarios/cluster.sh
. "$(dirname "$0")/cluster.sh"
# shellcheck source=tests/e2e/scenarios/ceph.sh
. "$SCENARIOS/ceph.sh"
NODES=3 CHECKS=(pools volumes moves image boot mixed_classes snapshots migration cephfs bucket teams keys failover status)
[[ ${1:-} != short ]] || NODES=1 CHECKS=(boot cephfs bucket keys)
NODE_CONFIG='raft = { heartbeat_ms = 300, election_min_ms = 1500, election_max_ms = 3000 }'
S3=http://192.0.2.254:7480

setup() {
    start_ceph "$NODES"
    record_command_lines
    PATH="$WORK/wrappers:$PATH" start_cluster "$NODES"
    refuses 'storage connect' blixard volume create early --class rbd
    connect_ceph --s3-endpoint "$S3"
}

# Sampling /proc would miss programs that exit quickly.
record_command_lines() {
    local program path
    mkdir wrappers
    for program in ceph rbd rados radosgw-admin ceph-fuse curl qemu-img; do
        path=$(command -v "$program") || continue
        printf '#!/bin/sh\necho "%s $*" >>%s/command-lines\nexec %s "$@"\n' "$program" "$WORK" "$path" |
            install /dev/stdin "wrappers/$program"
    done
}

check_pools() {
    refuses 'device class hdd does not exist' blixard storage pool create slow --device-class hdd
    blixard storage pool create fast --replicas 2 --device-class ssd --failure-domain osd
    ceph_matches '.size == 2 and .pg_autoscale_mode == "on" and .crush_rule == "blixard.osd.ssd"' osd pool get fast all
    ceph_matches '.steps[0].item_name == "default~ssd"' osd crush rule dump blixard.osd.ssd
    ceph_matches .active balancer status
    refuses 'failure domains' blixard storage pool create wide --erasure 4+2 --failure-domain osd
    create_erasure_pool
    refuses 'cannot change' blixard storage pool set bulk --erasure 4+2
    json_matches 'map(.name) == ["blixard-journal", "blixard-rbd", "bulk", "fast"]' blixard --json storage pool list
}

check_volumes() {
    blixard volume create original --class rbd --size 16M
    rbd_io blixard-rbd/original 'write -P 1 0 64k'
    blixard volume snapshot create original one
    json_matches '.[0] | .name == "one" and now - (.taken_at | fromdate) < 600' blixard --json volume snapshot list original
    rbd_io blixard-rbd/original 'write -P 2 0 64k'
    blixard volume create old --from original@one --size 16M
    blixard volume create new --from original --size 16M
    blixard volume grow original 32M
    rbd_io blixard-rbd/original 'read -P 0 31M 1M'
    blixard volume restore original one
    rbd_io blixard-rbd/original 'read -P 1 0 64k'
    blixard volume delete original --purge
    rbd_io blixard-rbd/old 'read -P 1 0 64k'
    rbd_io blixard-rbd/new 'read -P 2 0 64k'
    blixard volume delete old --purge
    blixard volume delete new --purge
    prints '' ceph_admin rbd trash ls --all blixard-rbd
}

check_moves() {
    local class
    create_erasure_pool
    blixard volume create moved --class rbd --size 16M
    rbd_io blixard-rbd/moved 'write -P 7 3M 2M'
    blixard volume snapshot create moved kept
    blixard volume move moved --pool bulk
    json_matches '.data_pool == "bulk.data" and .snapshot_count == 1' ceph_admin rbd info bulk/moved --format json
    blixard volume move moved --pool blixard-rbd
    json_matches '.data_pool == null' ceph_admin rbd info blixard-rbd/moved --format json
    refuses 'its snapshots cannot move' blixard volume move moved --class glidefs
    blixard volume snapshot delete moved kept
    for class in replicated glidefs rbd glidefs replicated; do blixard volume move moved --class "$class"; done
    blixard volume move moved --pool bulk
    rbd_io bulk/moved 'read -P 7 3M 2M'
    refuses 'No such file' ceph_admin rbd info blixard-rbd/moved
    blixard volume delete moved --purge
}

# The VM's key must reach a deleted parent in another, erasure-coded pool.
check_image() {
    create_erasure_pool
    blixard image import base builtin:base
    blixard volume create golden --from image:base --pool bulk --size 128M
    blixard volume create cloned --from golden --pool blixard-rbd --size 128M
    blixard volume delete golden --purge
    blixard vm create copy --image base --memory 192 --disk cloned:128M
    guest copy 'mount /dev/vdb /mnt; cmp /bin/busybox /mnt/bin/busybox; echo written | tee /note >/mnt/note'

    step 'a root disk boots after a move to rbd'
    blixard vm stop copy
    blixard volume move copy --pool bulk
    blixard vm start copy
    prints $'written\nwritten' guest copy 'mount /dev/vdb /mnt; cat /note /mnt/note'

    step 'a new volume is formatted without a scan, and a written one is left alone'
    blixard volume create large --class rbd --size 200G
    blixard volume attach large copy --mount /large --restart
    guest copy 'grep /large /proc/mounts'
    blixard volume create written --class rbd --size 16M
    rbd_io blixard-rbd/written 'write -P 7 8M 4k'
    blixard volume attach written copy --mount /written --restart
    refuses 'Read-only file system' guest copy 'touch /written/file'
    remove_vm copy
    rbd_io blixard-rbd/written 'read -P 0 0 1M'
    for volume in cloned large written; do blixard volume delete "$volume" --purge; done
}

check_boot() {
    blixard volume create data --class rbd --size 16M
    blixard vm create db --image base --memory 192 --storage-class replicated --disk data:16M
    write_disks booted
    prints booted read_rbd data
    [[ $(ceph_admin rados -p blixard-journal ls) ]] || fail 'the replicated disk has no journal'
}

# A `glidefs` disk can lose flushed writes with its node, and the other classes cannot.
check_mixed_classes() {
    local warning='disk `lagging` (class glidefs) can be older than disk `current` (class rbd)'
    blixard volume create current --class rbd --size 16M
    blixard vm create mixed --memory 32 --disk lagging:16M --disk current:16M 2>&1 | grep -F "$warning"
    field mixed 'warnings[]' | grep -F "$warning"
    { blixard doctor || true; } | grep -w disks | grep -F "$warning"
    blixard vm stop mixed --now
    blixard volume detach current
    prints 0 field mixed 'warnings | length'
    blixard vm delete mixed --purge
    blixard volume delete current --purge
}

# QEMU holds the image's lock, so it performs these operations with the VM's restricted key.
check_snapshots() {
    write_disks online
    blixard volume snapshot create data online
    write_disks later
    blixard volume create earlier --from data@online --size 16M
    blixard volume create current --from data --size 16M
    refuses "VM \`db\` is running" blixard volume restore data online
    blixard volume snapshot delete data online
    prints online read_rbd earlier
    prints later read_rbd current
    blixard volume delete earlier --purge
    blixard volume delete current --purge
    prints '' ceph_admin rbd snap ls --all blixard-rbd/data
    blixard volume grow data 32M --restart
    prints $((32 << 20)) guest db 'blockdev --getsize64 /dev/vdb'
}

check_migration() {
    local source boot
    source=$(field db node) boot=$(guest db 'cat /proc/sys/kernel/random/boot_id')
    write_disks before
    blixard vm migrate db --downtime-max 60000
    differs "$source" field db node
    prints "$boot" guest db 'cat /proc/sys/kernel/random/boot_id'
    expect_disks before
    write_disks migrated
    prints migrated read_rbd data
}

check_failover() {
    local node client pids qemu
    [[ $(field db node) != n1 ]] || blixard vm migrate db --downtime-max 60000
    node=$(field db node)
    client=$(ceph_admin rbd status blixard-rbd/data --format json | jq -r '.watchers[0].address')
    qemu=$(pgrep -f "^[^ ]*qemu-system.*$WORK/$node/.*blixard-rbd")
    guest db 'for _ in $(seq 600); do echo frozen | dd of=/dev/vdb conv=sync oflag=direct; sleep 0.5; done </dev/null >/dev/null 2>&1 &'
    write_disks frozen
    mapfile -t pids < <(ip netns pids "$node")
    kill -STOP "${pids[@]}"
    eventually json_matches ".node != \"$node\" and .phase == \"running\"" blixard --json vm show db
    expect_disks frozen
    ceph_matches ".blocklist[\"$client\"][:19] + \"Z\" | fromdate > now + 7 * 86400" osd dump
    write_disks successor
    # The node's guard stays frozen, so only Ceph can stop the old guest's writes.
    kill -CONT "$qemu"
    eventually grep -a 'I/O error, dev vdb' "$node/logs/db.log"
    prints successor read_rbd data
    kill -CONT "${pids[@]}"
    eventually test ! -e "/proc/$qemu/exe"
    expect_disks successor
}

check_cephfs() {
    start_mds
    blixard volume create files --class cephfs --size 8M
    blixard vm create writer --image base --memory 192 --share volume:files:/files
    blixard vm create reader --image base --memory 192 --share volume:files:/files:ro
    guest writer 'echo one >/files/note'
    prints one guest reader 'cat /files/note'
    refuses Read-only guest reader 'mount -o remount,rw /files; touch /files/new'
    blixard volume snapshot create files first
    json_matches 'map(.name) == ["first"]' blixard --json volume snapshot list files
    guest writer 'echo two >/files/note'
    prints $'two\none' guest reader 'cat /files/note /files/.snap/_first_*/note'
    refuses quota guest writer 'dd if=/dev/zero of=/files/large bs=1M count=24 conv=fsync'
    blixard volume grow files 64M
    eventually guest writer 'dd if=/dev/zero of=/files/large bs=1M count=24 conv=fsync'
    guest writer 'echo three >/files/note'
    remove_vm writer
    prints three guest reader 'timeout 20 cat /files/note'
    refuses "is used by VM \`reader\`" blixard volume delete files
    remove_vm reader
    eventually exits 1 pgrep -r R,S,D,T 'ceph-fuse|virtiofsd'
    collect_keys
    blixard volume delete files --purge
    ceph_matches '. == []' fs subvolume ls blixard
}

check_bucket() {
    start_rgw 7480
    blixard bucket create uploads --versioning --expire-days 30 --expire-versions-days 7
    blixard bucket create plain
    blixard vm create app --image base --memory 192 --secret ID=uploads-access-key --secret KEY=uploads-secret-key \
        --secret URL=uploads-endpoint -- sh -c 'echo "$ID:$KEY" >/run/user; echo "$URL" >/run/url; sleep 3600'
    eventually prints "$S3" guest app 'cat /run/url'
    guest app 'cat /run/user' >s3-user
    cut -d: -f2 s3-user >>keys
    s3 uploads/note -X PUT -d one
    s3 uploads/note -X PUT -d two
    prints two s3 uploads/note
    [[ $(s3 'uploads?versions=') == *'<Version>'*'<Version>'* ]]
    [[ $(s3 'uploads?lifecycle=') == *'<Days>30<'*'<NoncurrentDays>7<'* ]]
    refuses 'error: 403' s3 plain
    refuses 'error: 400' s3 another -X PUT
    refuses "is used by VM \`app\`" blixard bucket delete uploads --yes
    remove_vm app
    blixard bucket delete uploads --yes
    json_matches '. == ["plain"]' ceph_admin radosgw-admin bucket list
}

# The name of a radosgw tenant cannot contain `-`, so one namespace has it.
check_teams() {
    local team
    for team in shop test-lab; do
        local -x BLIXARD_NAMESPACE=$team
        env -u BLIXARD_NAMESPACE blixard namespace create "$team"
        blixard bucket create plain --versioning --expire-days 30
        blixard vm create app --image base --memory 192 --secret ID=plain-access-key --secret KEY=plain-secret-key \
            -- sh -c 'echo "$ID:$KEY" >/run/user; sleep 3600'
        eventually guest app 'test -s /run/user'
        guest app 'cat /run/user' | tee s3-user "$team-user" | cut -d: -f2 >>keys
        remove_vm app
        refuses 'error: 404' s3 plain/note
        s3 plain/note -X PUT -d "$team"
        prints "$team" s3 plain/note
    done
    refuses 'error: 403' s3 shop%3Aplain/note
    blixard --namespace test-lab bucket delete plain --yes
    cp shop-user s3-user
    prints shop s3 plain/note
    json_matches 'sort == ["plain", "shop/plain"]' ceph_admin radosgw-admin bucket list
}

check_keys() {
    local scoped
    collect_keys
    grep -q '^rbd ' command-lines
    exits 1 grep '^curl ' command-lines
    ps -eww -o args >>command-lines
    prints '' files_with keys command-lines n?/*.log
    ceph-authtool -p ceph/client.admin.keyring >admin-key
    eventually prints '' files_with admin-key -r --exclude-dir=cache n?
    scoped=(--cluster ceph --id blixard.rbd.blixard-rbd.data --conf "$(field db node)/ceph/blixard.rbd.blixard-rbd.data")
    refuses 'not permitted' rados "${scoped[@]}" -p blixard-rbd create other
    refuses 'not permitted' rados "${scoped[@]}" -p blixard-journal ls
}

check_status() {
    json_matches '.osds_up == 3 and .total_bytes > .used_bytes and .used_bytes > 0' blixard --json storage status
    kill_osd 2
    eventually json_matches '.osds_up == 2 and .health == "HEALTH_WARN" and .degraded_objects > 0' blixard --json storage status
    blixard storage status | grep '1 osds down'
    start_osd 2
}

create_erasure_pool() { blixard storage pool create bulk --erasure 2+1 --failure-domain osd; }
collect_keys() { ceph_admin ceph auth ls --format json | jq -r '.auth_dump[].key' >>keys; }
files_with() { grep -lFf "$@" || (($? == 1)); }
rbd_io() { qemu-io -f raw "rbd:$1:conf=$WORK/ceph/ceph.conf" -c "$2"; }
read_rbd() { ceph_admin rbd export --no-progress "blixard-rbd/$1" - | tr -d '\0'; }
write_disks() { guest db "echo $1 >/note; echo $1 | dd of=/dev/vdb conv=sync oflag=direct status=none; sync"; }
expect_disks() { prints "$1"$'\n'"$1" guest db 'echo 3 >/proc/sys/vm/drop_caches; cat /note; head -n 1 /dev/vdb'; }
remove_vm() { blixard vm stop "$1" --now && blixard vm delete "$1" --purge; }

# s3 PATH [OPTION...]: a request with the credentials that the guest received.
s3() {
    curl -q -fsS -K - --aws-sigv4 aws:amz:us-east-1:s3 -H 'x-amz-content-sha256: UNSIGNED-PAYLOAD' -H 'Content-Type: text/plain' \
        "$S3/$1" "${@:2}" <<<"user = $(<s3-user)"
}

setup
run_steps "${CHECKS[@]}"
