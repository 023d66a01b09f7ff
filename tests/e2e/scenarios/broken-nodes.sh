#!/usr/bin/env bash
# Nodes with failed or full disks, and nodes that return changed. STEPS selects among the checks.
# shellcheck source=tests/e2e/scenarios/faults.sh
. "$(dirname "$0")/faults.sh"
CHECKS=(clock full_disk failed_cache changed_node leftovers)
own_disk n1 1G
own_disk n1/cache 2G
start_cluster 1
blixard vm create db --image base --memory 128
# The other nodes have less free memory, so the scheduler prefers n1.
NODE_CONFIG+=$'\nreserve_mb = 2048'
join_node 2
join_node 3
ask 2
eventually write_records db 1 5

snapshots() { blixard --json volume snapshot list data | jq -r '[.[].name] | sort | join(" ")'; }
has_new_snapshot() { differs "$1" snapshots; }
leader() { blixard --json nodes | jq -r '.[] | select(.role == "leads").name'; }

# The leader's time of day follows the offset in ./clock.
check_clock() {
    local node before libraries=(/usr/lib/*/faketime/libfaketimeMT.so.1)
    echo +0 >clock
    for node in 1 2 3; do
        on "$node" blixard cluster stop --force
        cp clock "clock-n$node"
        LD_PRELOAD=${libraries[0]} FAKETIME_TIMESTAMP_FILE="$WORK/clock-n$node" FAKETIME_CACHE_DURATION=1 \
            FAKETIME_DONT_FAKE_MONOTONIC=1 NO_FAKE_STAT=1 start_node "$node"
    done
    blixard volume create data --size 16M
    blixard volume create deleted --size 16M
    blixard volume delete deleted
    blixard backup create often --schedule '*/5 * * * * *' --keep 3
    eventually has_new_snapshot none
    node=$(leader)
    echo +3d >"clock-$node"
    eventually shows "$(date -ud '+3 days' +%Y%m%d)" snapshots
    echo +0 >"clock-$node"
    eventually lacks "$(date -ud '+3 days' +%Y%m%d)" snapshots
    before=$(snapshots)
    eventually has_new_snapshot "$before"
    blixard backup delete often
    blixard trash restore deleted
}

check_full_disk() {
    fill n1
    eventually shows 'data disk full' blixard nodes
    eventually differs 1 home db
    blixard vm create new --image base --memory 128
    differs 1 home new
    rm n1/filler*
    pgrep -f "blixardd --data $WORK/n1 " || start_node 1
    eventually lacks 'data disk full' blixard nodes
    eventually has_records db 5
    blixard vm delete new --purge
    eventually blixard vm migrate db --to n1 --downtime-max 60000
}

check_failed_cache() {
    blixard vm snapshot create db published
    xfs_io -x -c shutdown n1/cache
    timeout 5 blixard vm exec db -- dd if=/dev/urandom of=/more count=1 conv=fsync || true
    eventually shows 'cache disk failed' blixard nodes
    eventually shows 'evicted from its node, whose cache disk has failed' blixard events
    eventually has_records db 5
    differs 1 home db
    refuses 'cache disk failed' blixard doctor
    shows 'condition="cache_failed"} 1' curl -s --unix-socket "$BLIXARD_SOCKET" http://localhost/metrics
    blixard backup create despite --schedule '0 0 29 2 *'
    blixard backup run despite

    step 'the disk is replaced'
    power_off 1
    umount n1/cache
    rm n1-cache.ext4
    power_on 1
    eventually lacks 'cache disk failed' blixard nodes
    eventually prints '[]' blixard --json salvage list
}

check_changed_node() {
    blixard cluster drain n3
    on 3 blixard cluster stop --force
    power_off 3
    cp -a --sparse=always n3 copy
    power_on 3
    for number in 1 2 3; do blixard volume create "v$number" --size 16M; done
    power_off 3
    rm -rf n3
    mv copy n3
    ip -n n3 address flush dev eth0
    ip -n n3 address add 192.0.2.33/24 dev eth0
    sed -i s/192.0.2.3:/192.0.2.33:/ n3.toml
    power_on 3
    eventually shows v3 on 3 blixard volume list
    eventually is_healthy
    blixard cluster drain n3 --undo
    pgrep -f "blixardd --data $WORK/n1 "
}

check_leftovers() {
    echo a-secret-value | blixard secret set token
    blixard vm create gone --image base --memory 128 --secret TOKEN=token
    [[ $(home gone) == 3 ]] || blixard vm migrate gone --to n3 --downtime-max 60000
    eventually write_records gone 1 5
    grep -rl a-secret-value n3
    # A node that is killed while it reads a volume leaves a pin on it.
    glidefs_of 1 export prepare gone
    power_off 1
    power_on 1
    power_off 3
    blixard vm delete gone --purge
    eventually prints store/nbd/gone/root find store/nbd/gone -type f ! -name '.*'
    power_on 3
    eventually prints '' find n3 -name '*gone*'
    eventually lacks '"gone"' glidefs_of 3 export list --json
    exits 1 grep -rl a-secret-value n3
    # The node may still be uploading its copy of the logs. Stranded writes would never leave.
    eventually glidefs_of 3 status
}

run_steps "${CHECKS[@]}"
