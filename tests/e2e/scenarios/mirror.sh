#!/usr/bin/env bash
# Recovery in another region through rbd-mirror. Each of two sites has its own Ceph and Blixard clusters.
# Each check depends on the earlier ones, so STEPS can only shorten the list on the last line.
# shellcheck source=tests/e2e/scenarios/cluster.sh
. "$(dirname "$0")/cluster.sh"
# shellcheck source=tests/e2e/scenarios/ceph.sh
. "$SCENARIOS/ceph.sh"
# rbd-mirror reports its status every 30 s, and the shortest schedule is one minute.
PATIENCE=240

east() { CEPH_CLUSTER=east BLIXARD_SOCKET="$WORK/n1/blixard.sock" "$@"; }
west() { CEPH_CLUSTER=west BLIXARD_SOCKET="$WORK/n2/blixard.sock" "$@"; }

setup() {
    east start_site 1
    west start_site 2
}

start_site() {
    start_ceph 1
    add_host "$1"
    sed -i "s|/store\"|/store$1\"|" "n$1.toml"
    start_node "$1"
    connect_ceph --user admin
    start_rbd_mirror
}

check_peer() {
    east blixard volume create data --class rbd --size 16M
    refuses 'blixard storage pool peer blixard-rbd' east blixard volume mirror enable data
    east blixard storage pool peer blixard-rbd --site east >token
    west blixard storage pool peer blixard-rbd --site west --token-file token
}

check_enable() {
    east mirror_matches '.is_enabled == false'
    east blixard volume mirror enable data --interval 1
    east create_vm
    east write_disk scheduled
    eventually west holds scheduled
    eventually east mirror_matches '.is_primary and .state == "up+replaying" and .lag_s != null and .lag_s < 180'
}

check_adopt() {
    west blixard volume create data --class rbd --size 16M
    west mirror_matches '.is_enabled and .is_primary == false'
    refuses 'error promoting image to primary' west blixard volume mirror promote data
}

check_switchover() {
    # A restart evicts old clients, which must not include rbd-mirror.
    east blixard vm restart db
    east ceph_matches '[.blocklist[][:19] + "Z" | select(fromdate > now + 7 * 86400)] == []' osd dump
    east write_disk final
    refuses "VM \`db\` is running" east blixard volume mirror demote data
    east blixard vm stop db
    east blixard volume mirror demote data
    refuses secondary east blixard vm start db --timeout 20
    east blixard vm stop db
    eventually west blixard volume mirror promote data --interval 1
    west create_vm
    prints final west guest db 'head -n 1 /dev/vdb'
    west write_disk reversed
    eventually east holds reversed
}

# Both sites write after a forced promotion. A resync discards the changes of the demoted site.
check_split_brain() {
    east blixard volume mirror promote data --force --interval 1
    east blixard vm start db
    prints reversed east guest db 'head -n 1 /dev/vdb'
    east write_disk kept
    west write_disk discarded
    west blixard vm stop db
    west blixard volume mirror demote data
    west blixard volume mirror resync data --force
    eventually west holds kept
}

check_disable() {
    east blixard volume mirror disable data --force
    east mirror_matches '.is_enabled == false'
    eventually prints '' west ceph_admin rbd ls blixard-rbd
}

create_vm() { blixard vm create db --image base --memory 192 --disk data:16M; }
write_disk() { guest db "echo $1 | dd of=/dev/vdb conv=sync,fsync status=none"; }
mirror_matches() { json_matches "$1" blixard --json volume mirror status data; }

# holds TEXT: the secondary copy has this content, in a complete mirror snapshot.
holds() {
    sleep 2
    [[ $(ceph_admin rbd export --no-progress blixard-rbd/data - | tr -d '\0') == "$1" ]] &&
        json_matches 'last.namespace.complete' ceph_admin rbd snap ls --all blixard-rbd/data --format json
}

setup
run_steps peer enable adopt switchover split_brain disable
