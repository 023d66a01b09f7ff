#!/usr/bin/env bash
# Calls the CSI driver over its socket, as an orchestrator would. The nodes run the files of the container image.
#
#   csi.sh short    one node: a volume's life, and devices that outlive their processes
#   csi.sh          also a second node, node loss, interrupted calls, and faults that other drivers have had
# shellcheck disable=SC2016 # The guests expand these variables.
# shellcheck source=tests/e2e/scenarios/csi-volumes.sh
. "$(dirname "$0")/csi-volumes.sh"

# start_writer N FILE
start_writer() { node "$1" "sh -c '$WRITER' writer $2 >/run/writer 2>&1 & echo \$! >/run/writer.pid"; }
# stop_writer N: its last `sync` keeps the file open until the flush ends.
stop_writer() { signal "$1" KILL writer && eventually node "$1" '! grep -qsx sync /proc/[0-9]*/comm'; }
writer() { node "$1" 'tail -n 1 /run/writer'; }

check_lifecycle() {
    refuses 'INVALID_ARGUMENT: unknown parameter `durabilty`' create db 64 "$EXT4" '"parameters": {"durabilty": "local"}'
    refuses 'only one node' create db 64 "${EXT4/SINGLE_NODE_WRITER/MULTI_NODE_MULTI_WRITER}"
    for _ in 1 2; do
        json_matches '.volume.volume_id == "csi-db"' create db 64 "$EXT4"
        use 1 db "$EXT4" '"context": {"iopsMax": "5k"}'
    done
    refuses ALREADY_EXISTS create db 128 "$EXT4"
    NOMAD_ALLOC_ID=1 glidefs-csi --services controller --endpoint "$WORK/nomad.sock" --node-id 192.0.2.254 &>>n0/logs/nomad.log &
    eventually csi "unix:$WORK/nomad.sock" Probe
    refuses 'another Nomad namespace' csi "unix:$WORK/nomad.sock" CreateVolume '{"name": "db", "capabilities": ['"$EXT4]}"
    kill $!
    json_matches '.durability == "store"' api db/durability
    json_matches '.limits.iops_max == 5000' api db
    refuses 'in use on node 192.0.2.1' delete db

    step 'a workload sees no error while the plugin and the server are killed'
    start_writer 1 /pods/db/records
    advances writer 1
    signal 1 KILL plugin
    advances writer 1
    signal 1 KILL server
    start_plugin 1
    eventually json_matches '.condition.message | contains("waiting")' at_pod NodeGetVolumeStats 1 db
    start_server 1
    advances writer 1

    step 'expansion, and a snapshot that outlives its volume'
    expand db 256
    at_pod NodeExpandVolume 1 db
    has_mib 1 db 200
    records=$(writer 1)
    json_matches .snapshot.ready snapshot db first
    stop_writer 1
    for _ in 1 2; do leave 1 db; done
    json_matches '.owner_host == null' api db/root
    for _ in 1 2; do delete db; done
    create restored 512 "$EXT4" "$(from_snapshot first)"
    use 1 restored "$EXT4"
    has_records <(node 1 'cat /pods/restored/records') "$records"
    has_mib 1 restored 400
    leave 1 restored
    prints 0 devices 1
}

check_neighbours() {
    local n pids=() strict
    strict=$(jq -c '.mount.flags = ["noexec", "nosuid,nodev"]' <<<"$EXT4")
    create shared 64 "$strict"
    attach 1 shared "$strict"
    stage 1 shared "$strict"

    step 'concurrent read-only publications queue, and keep the mount options'
    for n in {1..8}; do
        plugin 1 NodePublishVolume '{"volume_id": "csi-shared", "staging_path": "/staging/shared", "target_path": "/pods/shared'"$n"'", "readonly": true, "capability": '"$strict}" &
        pids+=($!)
    done
    for n in "${pids[@]}"; do wait "$n"; done
    publish 1 shared "$(jq -c '.mount.flags = ["noexec,ro"]' <<<"$EXT4")"
    refuses Read-only node 1 'touch /pods/shared/file'
    at_pod NodeUnpublishVolume 1 shared
    prints 8 node 1 'grep -c "/pods/shared. ext4 ro,nosuid,nodev,noexec" /proc/mounts'

    step 'a frozen filesystem that another mount namespace has copied'
    node 1 'unshare -m --propagation private sh -c "touch /run/copied; exec sleep 600" >/dev/null 2>&1 &
        until [ -e /run/copied ]; do sleep 0.1; done; fsfreeze --freeze /staging/shared'
    for n in {1..8}; do at_pod NodeUnpublishVolume 1 shared"$n"; done
    unstage 1 shared
    prints 0 devices 1
    detach 1 shared

    step 'a block volume on which the host has stacked device-mapper devices'
    create stacked 64 "$BLOCK"
    attach 1 stacked "$BLOCK"
    stage 1 stacked "$BLOCK"
    node 1 'dmsetup create lower --noudevsync --table "0 2048 linear /staging/stacked/device 0"
        dmsetup create upper --noudevsync --table "0 1024 linear /dev/dm-0 0"'
    unstage 1 stacked
    prints 0 devices 1
    detach 1 stacked
}

# start_device COMMAND: runs `glidefs attach` or `glidefs ublk`, and prints its JSON.
start_device() {
    node 1 ": >/run/device; glidefs $1 --json -c /opt/n1.toml plain >/run/device 2>/dev/console & echo \$! >/run/device.pid
        until grep -q } /run/device; do kill -0 \$!; sleep 0.1; done; cat /run/device"
}

check_adoption() {
    local command device
    glidefs export create plain 0.0625
    for command in attach ublk; do
        step "a new \`glidefs $command\` adopts the device"
        glidefs export detach plain
        device=$(start_device "$command" | jq -r .device)
        node 1 "mkfs.ext4 -q -F $device; mkdir -p /mnt; mount $device /mnt"
        start_writer 1 /mnt/records
        advances writer 1
        signal 1 KILL device
        signal 1 TERM server
        json_matches ".adopted and .device == \"$device\"" start_device "$command"
        start_server 1
        advances writer 1
        stop_writer 1
        node 1 "umount /mnt; e2fsck -fn $device >/dev/null"

        step 'but not after another node has written'
        signal 1 KILL device
        signal 1 TERM server
        qemu-io -f raw -c 'write 32M 4k' "nbd+unix:///plain?socket=$WORK/n0/nbd.sock" >/dev/null
        glidefs export detach plain
        start_server 1
        is_ready 1
        refuses 'changed, fenced or deleted' node 1 "glidefs $command -c /opt/n1.toml plain"
        eventually prints 0 node 1 'ls /sys/block/nbd*/pid /dev/ublk[bc][0-9]* /run/glidefs-devices/* 2>/dev/null | wc -l'
        glidefs export detach plain --api "http://192.0.2.1:$PORT"
    done
}

check_filesystems() {
    step 'XFS clones mount beside their source, and grow'
    refuses OUT_OF_RANGE controller CreateVolume '{"name": "x", "capacity": {"limit_bytes": '$((200 * MIB))'}, "capabilities": ['"$XFS]}"
    create x 200 "$XFS"
    use 1 x "$XFS"
    node 1 'echo data >/pods/x/file; sync /pods/x/file'
    create x2 1024 "$XFS" "$(from_volume x)"
    use 1 x2 "$XFS"
    prints data node 1 'cat /pods/x2/file'
    has_mib 1 x2 900

    step 'a filesystem that has shut down is reported, unmounted and recovered'
    node 1 'xfs_io -x -c "shutdown -f" /pods/x'
    json_matches .condition.abnormal at_pod NodeGetVolumeStats 1 x
    for _ in 1 2; do leave 1 x; done
    refuses 'holds xfs, not ext4' use 1 x "$EXT4"
    use 1 x "$XFS"
    prints data node 1 'cat /pods/x/file'

    step 'a device number that another volume has taken'
    signal 1 KILL plugin
    node 1 'umount /pods/x /staging/x; nbd-client -d /dev/nbd$(sed -n "s/.*index.:\([0-9]*\).*/\1/p" /run/glidefs-csi/csi-x+*)'
    start_plugin 1
    is_ready 1
    create other 64 "$EXT4"
    use 1 other "$EXT4"
    refuses 'not staged' publish 1 x "$XFS"
    leave 1 x
    node 1 'echo other >/pods/other/file; sync /pods/other/file'
    leave 1 other
    leave 1 x2

    step 'ext4 with recorded errors is repaired before it grows'
    use 1 other "$BLOCK"
    node 1 'debugfs -w -R "ssv state 3" /pods/other'
    refuses 'cannot be published read-only' publish 1 other "$BLOCK" '"readonly": true'
    leave 1 other
    expand other 256
    use 1 other "$EXT4"
    has_mib 1 other 200
    prints other node 1 'cat /pods/other/file'
    leave 1 other
    prints 0 devices 1
}

check_resize() {
    local expansion
    step 'a device with a long queue is not resized, so a server that dies meanwhile fails no request'
    create slow 64 "$BLOCK"
    use 1 slow "$BLOCK" '"context": {"iopsMax": "4"}'
    expand slow 128
    node 1 'touch /run/read; for n in $(seq 24); do
        (while [ -e /run/read ]; do dd if=/pods/slow of=/dev/null bs=4096 skip=${n}00 count=4 iflag=direct || touch /run/failed; done) >/dev/null 2>&1 &
        done; until [ $(cut -c1-8 /sys/block/nbd*/inflight | sort -n | tail -n 1) -ge 20 ]; do sleep 0.1; done'
    refuses 'less busy' at_pod NodeExpandVolume 1 slow
    at_pod NodeExpandVolume 1 slow &>/dev/null &
    expansion=$!
    eventually node 1 'grep -qs freeze_queue /proc/$(cat /run/plugin.pid)/task/*/wchan'
    signal 1 KILL server
    start_server 1
    wait $expansion || true
    node 1 'rm /run/read'
    eventually node 1 '! grep -qsx dd /proc/[0-9]*/comm'
    node 1 '[ ! -e /run/failed ]'
    at_pod NodeExpandVolume 1 slow
    prints $((128 * MIB)) node 1 'blockdev --getsize64 /pods/slow'
    json_matches "(.entries[] | .volume | select(.volume_id == \"csi-slow\").capacity_bytes) == \"$((128 * MIB))\"" controller ListVolumes
    leave 1 slow
    plugin 1 DeleteVolume '{"volume_id": "csi-slow"}'
    lacks csi-slow controller ListVolumes

    step 'a filesystem that is frozen while it grows can be unstaged'
    create frozen 64 "$EXT4"
    use 1 frozen "$EXT4"
    node 1 'fsfreeze --freeze /pods/frozen'
    expand frozen 128
    for _ in 1 2; do refuses 'still growing' at_pod NodeExpandVolume 1 frozen; done
    eventually leave 1 frozen
    prints 0 devices 1
}

check_formatting() {
    step 'data without a filesystem is not formatted'
    create raw 64 "$BLOCK"
    use 1 raw "$BLOCK"
    node 1 'echo precious | dd of=/pods/raw bs=1M seek=40 conv=fsync'
    leave 1 raw
    refuses 'has data but no filesystem' use 1 raw "$EXT4"
    json_matches '.owner_host == null' api raw/root

    step 'nor is a volume that cannot be read'
    create unread 64 "$EXT4"
    use 1 unread "$EXT4"
    node 1 'echo data >/pods/unread/file'
    leave 1 unread
    mkdir hidden
    find store/nbd/csi-unread -mindepth 1 -maxdepth 1 ! -name root -exec mv -t hidden {} +
    refuses 'node 192.0.2.2' use 2 unread "$EXT4"
    cp -a hidden/. store/nbd/csi-unread/
    eventually use 2 unread "$EXT4"
    prints data node 2 'cat /pods/unread/file'
    leave 2 unread

    step 'a format that the node did not survive is repeated'
    create torn 64 "$BLOCK"
    use 1 torn "$BLOCK"
    node 1 'yes "glidefs-csi: unfinished format." | head -c 4096 >/tmp/torn; head -c 1000000 /dev/urandom >>/tmp/torn; dd if=/tmp/torn of=/pods/torn bs=1M conv=fsync'
    leave 1 torn
    create torn2 64 "$BLOCK" "$(from_volume torn)"
    use 1 torn "$EXT4"
    leave 1 torn
    use 1 torn "$BLOCK"
    node 1 'e2fsck -fn /pods/torn'
    use 1 torn2 "$BLOCK"
    node 1 'cmp -n 2000000 /pods/torn2 /dev/zero'
    leave 1 torn
    leave 1 torn2
}

check_readers() {
    local type capability node
    for type in ext4 xfs; do
        step "two nodes read a snapshot of $type whose journal needs recovery"
        capability=${EXT4/ext4/$type}
        create "$type" 300 "$capability"
        use 1 "$type" "$capability"
        node 1 "echo data >/pods/$type/file; sync /pods/$type/file"
        snapshot "$type" "$type"
        create "$type-copy" 400 "$(reader "$capability")" "$(from_snapshot "$type")"
        for node in 1 2 1; do
            use "$node" "$type-copy" "$(reader "$capability")"
            prints data node "$node" "cat /pods/$type-copy/file"
            refuses 'Read-only' node "$node" "touch /pods/$type-copy/file"
            ((node == 1)) || leave 1 "$type-copy"
        done
        for node in 1 2; do leave "$node" "$type-copy"; done
        leave 1 "$type"
    done
    lacks csiread glidefs export list --all

    step "a deleted volume's name is free, although a snapshot keeps its data"
    local id=csi-ext4 ids=()
    for _ in 1 2 3 4 5; do
        ids+=("$id")
        delete "${id#csi-}"
        id=$(create ext4 300 "$EXT4" "$(from_snapshot ext4)" | jq -r .volume.volume_id)
        json_matches ".volume.volume_id == \"$id\"" create ext4 300 "$EXT4" "$(from_snapshot ext4)"
        lacks "$id" printf '%s\n' "${ids[@]}"
    done

    step 'a snapshot and a reader have writes that were acknowledged, but not flushed'
    create live 16 "$BLOCK"
    use 1 live "$BLOCK"
    snapshot live before
    node 1 'yes | dd of=/pods/live bs=4096 seek=256 count=2 iflag=fullblock oflag=direct'
    snapshot live after
    json_matches '.ranges == [{"offset": 1048576, "length": 8192, "zero": false}]' glidefs diff --json csisnap-before@csi csisnap-after@csi
    use 2 live "$(reader "$BLOCK")"
    prints y node 2 'dd if=/pods/live bs=4096 skip=256 count=1 2>/dev/null | head -n 1'
    refuses 'not permitted' node 2 'echo no | dd of=/pods/live'
    leave 2 live
    leave 1 live
}

check_failover() {
    create moved 64 "$EXT4"
    use 1 moved "$EXT4"
    start_writer 1 /pods/moved/records
    advances writer 1
    step 'a second writer is refused'
    refuses 'can have only one writer' attach 2 moved "$EXT4"
    refuses FAILED_PRECONDITION stage 2 moved "$EXT4"

    step 'a node whose orchestrator agent has died is fenced'
    detach 1 moved
    eventually prints ERROR writer 1
    records=$(node 1 'grep -x "[0-9]*" /run/writer | tail -n 1')
    json_matches .condition.abnormal at_pod NodeGetVolumeStats 1 moved
    use 2 moved "$EXT4"
    has_records <(node 2 'cat /pods/moved/records') "$records"
    leave 1 moved

    step 'so is one that is cut off, and it cannot write after it returns'
    start_writer 2 /pods/moved/records
    advances writer 2
    records=$(writer 2)
    ip link set tap2 nomaster
    detach 2 moved
    use 1 moved "$EXT4"
    has_records <(node 1 'cat /pods/moved/records') "$records"
    node 1 'echo newer >/pods/moved/file'
    leave 1 moved
    # The server must die before it learns that it is fenced, or it would fail the writer's requests itself.
    cut_store 2
    ip link set tap2 master lan
    # An ARP lookup that began during the outage can still fail a new connection.
    eventually node 2 true
    signal 2 KILL server
    restore_store
    # This read waits for a connection, unlike the writer's requests, which are in flight.
    # shellcheck disable=SC2016 # The node expands this.
    node 2 'sleep 1; dd if=$(grep " /pods/moved " /proc/mounts | cut -d" " -f1) of=/dev/null bs=4096 count=1 iflag=direct >/run/reader 2>&1 &'
    start_server 2
    eventually node 2 'grep "Input/output error" /run/reader'
    eventually prints ERROR writer 2
    json_matches '.condition.message | contains("fenced")' at_pod NodeGetVolumeStats 2 moved
    refuses 'stop the workloads' stage 2 moved "$EXT4"
    leave 2 moved
    use 2 moved "$EXT4"
    prints newer node 2 'cat /pods/moved/file'

    step 'a node that returns after its release cannot keep the volume from the next'
    signal 2 TERM server
    detach 2 moved
    attach 1 moved "$EXT4"
    start_server 2
    node 2 'sync /pods/moved/file; dd if=/pods/moved/file of=/dev/null iflag=direct'
    stage 1 moved "$EXT4"
    refuses 'Input/output error' node 2 'echo stale >/pods/moved/file; sync /pods/moved/file'
    refuses 'stop the workloads' publish 2 moved "$EXT4"
    leave 2 moved
    unstage 1 moved
    detach 1 moved

    step 'a node that returns without its cache has every flushed record'
    use 2 moved "$EXT4"
    start_writer 2 /pods/moved/before
    advances writer 2
    records=$(writer 2)
    destroy 2
    rm n2/cache.img
    eventually boot 2
    start 2
    refuses 'could lack flushed writes' snapshot moved incomplete
    stage 2 moved "$EXT4"
    publish 2 moved "$EXT4"
    has_records <(node 2 'cat /pods/moved/before') "$records"

    step 'the next node fences a destroyed one'
    start_writer 2 /pods/moved/more
    advances writer 2
    records=$(writer 2)
    destroy 2
    refuses 'UNAVAILABLE' snapshot moved unknown
    use 1 moved "$EXT4"
    has_records <(node 1 'cat /pods/moved/more') "$records"
    leave 1 moved
    prints 0 devices 1
}

# Kills the controller at a later moment of the call each time, until the call completes.
interrupted() {
    local tenths caller
    for ((tenths = 2; tenths <= 100; tenths += 2)); do
        "$@" &>/dev/null &
        caller=$!
        sleep "$((tenths / 10)).$((tenths % 10))"
        kill -KILL "$CONTROLLER"
        wait "$CONTROLLER" 2>/dev/null || true
        start_controller_plugin
        if wait "$caller"; then return; fi
    done
    fail "$* never completed"
}

check_interruptions() {
    interrupted create cut 64 "$EXT4"
    attach 1 cut "$EXT4"
    for seconds in 0.5 1 1.5 2 3; do
        stage 1 cut "$EXT4" &>/dev/null &
        sleep "$seconds"
        signal 1 KILL plugin
        start_plugin 1
        is_ready 1
    done
    use 1 cut "$EXT4"
    node 1 'echo data >/pods/cut/file; sync /pods/cut/file'
    interrupted snapshot cut cut
    interrupted create larger 256 "$EXT4" "$(from_snapshot cut)"
    interrupted expand larger 512
    leave 1 cut
    interrupted delete cut
    use 1 larger "$EXT4"
    prints data node 1 'cat /pods/larger/file'
    has_mib 1 larger 400
    leave 1 larger
    prints 0 devices 1
}

# More devices than the kernel creates at first, and than fit into a subscriber's netlink buffer when all lose their server.
check_many() {
    local count=${VOLUMES:-120} number
    export -f csi controller plugin create attach stage unstage
    # shellcheck disable=SC2090 # The value is JSON.
    export WORK MIB BLOCK
    each() { seq "$count" | xargs -P 16 -I{} bash -ec "$1" >/dev/null; }
    each 'create many{} 1 "$BLOCK"; attach 1 many{} "$BLOCK"; stage 1 many{} "$BLOCK"'
    json_matches "[.entries[].volume.volume_id | select(startswith(\"csi-many\"))] | length == $count" controller ListVolumes
    for number in 1 2; do
        step "$count devices survive a restart"
        ((number == 1)) || signal 1 KILL plugin
        signal 1 KILL server
        start_server 1
        ((number == 1)) || start_plugin 1
        node 1 'for device in /staging/many*/device; do dd if=$device of=/dev/null bs=4096 count=1 iflag=direct 2>/dev/null; done'
    done
    each 'unstage 1 many{}'
    prints 0 devices 1
}

# The calls print their responses.
exec >calls.log
if [[ ${1:-} == short ]]; then
    start_nodes 1
    run_steps lifecycle neighbours adoption
else
    start_nodes 2
    run_steps filesystems resize formatting readers interruptions many failover
fi
