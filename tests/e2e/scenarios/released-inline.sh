#!/usr/bin/env bash
# Everything that version 0.4.0 stored must open in every later version: inline segments, `store` durability, disk groups, CSI
# snapshots, logs, certificates and backups, at cluster schema 12. STEPS selects among the checks.
#
# scripts/make-release-fixture wrote the archive with the binaries of commit 826cffa2, and killed them without a drain. Never
# regenerate it. Its VMs run tests/e2e/fixtures/guest.c, which describes the commands that they accept. The archive has:
#
#   volumes   the store of a standalone server with the CSI driver, without that server's cache
#   store     the store of a cluster of three nodes
#   n1, n2    the data directories of two of them. Node 3 is lost, with the VM `ledger` and one replica of `web`.
#   copy      a backup copy of the cluster's store
#   expected  a raw image of each volume
# shellcheck source=tests/e2e/scenarios/cluster.sh
. "$(dirname "$0")/cluster.sh"
# shellcheck source=tests/e2e/fixtures/setup.sh
. "$SCENARIOS/../fixtures/setup.sh"
# shellcheck source=tests/e2e/fixtures/contents.sh
. "$SCENARIOS/../fixtures/contents.sh"
tar --no-same-owner --warning=no-timestamp -xf "$SCENARIOS/../fixtures/0.4.0.tar.gz"
RECORD='{vm, at_ms, text}'
SNAPSHOTS=0
# The cluster's backup policy changes the copy.
cp -r copy second

# durability N EXPORT
durability() { glidefs_on "$1" export durability "$2" --json | jq -r .durability; }
epoch() { glidefs_on 1 export get "$1" --json | jq .epoch; }

check_volumes() {
    local volume id
    start_csi
    for volume in small small@v1 child flushed csi-data; do is_equal g1/socket "$volume"; done
    prints local durability 1 small
    for volume in flushed csi-data; do prints store durability 1 "$volume"; done

    step 'the driver lists and restores its snapshots'
    json_matches ". == $(<csi-snapshots.json)" controller ListSnapshots
    json_matches '[.entries[].volume.volume_id] == ["csi-data"]' controller ListVolumes
    # The second has the name of a deleted volume, whose ID must not return.
    for volume in restored:data deleted:deleted; do
        id=$(create_volume "${volume%:*}" "csisnap-${volume#*:}")
        differs csi-deleted echo "$id"
        cp "expected/csisnap-${volume#*:}" "expected/$id"
        attach_volume "$id"
        is_equal g1/socket "$id"
    done

    step 'new writes and garbage collection keep the released data'
    for volume in small flushed; do glidefs_on 1 export promote "$volume" --force --expected-epoch "$(epoch "$volume")" >/dev/null; done
    detach_volume csi-data
    attach_volume csi-data
    for volume in small child flushed csi-data csi-restored; do write_data g1/socket "$volume" new 14 4; done
    glidefs_on 1 gc run
    kill "$SERVER"
    wait "$SERVER"
    start_glidefs 2 "file://$FIXTURE/volumes"
    for volume in small small@v1 child flushed csi-data csi-restored "$id"; do is_equal g2/socket "$volume"; done
    for volume in csisnap-{data,deleted}; do is_equal g2/socket "$volume@csi" "$volume"; done
    kill "$(<g2/pid)"
}

# has_disks VM DIRECTORY: a new snapshot of the VM's disks, read on node $READER, equals the files in expected/DIRECTORY.
has_disks() {
    local snapshot=check-$((++SNAPSHOTS)) disks disk
    eventually run "$1" true
    blixard vm snapshot create "$1" "$snapshot" >/dev/null
    mapfile -t disks < <(field "$1" 'spec.disks[].name')
    prints "$(seq 0 $((${#disks[@]} - 1)))" ls "expected/$2"
    for disk in "${!disks[@]}"; do is_equal "$(node_socket "$READER")" "${disks[disk]}@$snapshot" "$2/$disk"; done
}

# writes_on VM DIRECTORY: the VM has the expected disks, also after a write.
writes_on() {
    has_disks "$1" "$2"
    [[ $1 == "$2" ]] || cp -rT "expected/$2" "expected/$1"
    write_disks "$1" 9 new
    has_disks "$1" "$1"
}

# has_lines FILE ARGUMENT...: a log has each record of the file, in that order.
has_lines() {
    blixard --json "${@:2}" >now.jsonl
    prints "$(jq -c "$RECORD" "$1")" grep -Fxf <(jq -c "$RECORD" "$1") <(jq -c "$RECORD" now.jsonl)
}

# has_web N: the deployment and its routes are unchanged, and node N serves them. The certificate may have expired.
has_web() {
    blixard diff -f web.toml
    eventually prints "$(<chain.pem)" served_chain "$1"
    prints 'https://shop.test:8443/a?b' curl -s -m 30 -o /dev/null -w '%{redirect_url}' -H 'Host: shop.test' "http://192.0.2.$1/a?b"
    eventually json_matches '.[0] | .rollout == "complete" and .ready == 2' blixard --json deployment list
}

# has_settings N: the VMs have their definitions. db has its secret file, and its port on the loopback address of node N.
has_settings() {
    json_matches "contains($(<vms.json))" blixard --json vm list
    prints 'content of the secret file' run db find 'of the secret file'
    eventually prints 127.0.0.1:8080 listeners "$1" 8080
}

listeners() { on "$1" ss -Hltn "sport = $2" | awk '{ print $4 }'; }

restores_recovery_points() {
    step 'the VM snapshot, the backup and the trash restore'
    blixard vm fork db forked --snapshot v1
    has_disks forked db-snapshot
    # The oldest backup is the one that the release took.
    blixard backup restore db --as db-old --id "$(query 'map(.id) | min' backup show db)"
    has_disks db-old db-backup
    blixard trash restore deleted
    has_disks deleted deleted
}

check_cluster() {
    local node disk starts=() READER=2
    for node in 1 2; do
        mv "n$node.toml" released.toml
        add_host "$node"
        mv released.toml "n$node.toml"
        # The quorum needs both nodes, also to start, so it must tolerate a slow one on a busy host.
        echo 'raft = { heartbeat_ms = 500, election_min_ms = 1500, election_max_ms = 3000 }' >>"n$node.toml"
        start_node "$node" &
        starts+=($!)
    done
    for node in "${starts[@]}"; do wait "$node"; done
    blixard --json events >now.json
    prints '[]' jq -cs '.[0] - .[1]' events.json now.json

    step 'grouped disks keep their unpublished writes'
    writes_on db db
    has_settings 1
    restores_recovery_points

    step "the logs come from a node's journals, and from the lost node's copy in the store"
    has_lines db-logs.jsonl vm logs db --timestamps
    has_lines web-logs.jsonl deployment logs web

    step 'the durable VM fails over with every write'
    writes_on ledger ledger
    has_web 2

    step 'the backup policy continues its copy'
    eventually blixard cluster remove n3
    eventually blixard backup run offsite
    kill_node 1
    kill_node 2
    start_glidefs 3 "file://$FIXTURE/copy"
    for disk in db:db/0 db-data:db/1 db@v1:db-snapshot/0 ledger:ledger/0; do is_equal g3/socket "${disk%:*}" "${disk#*:}"; done
    prints store durability 3 ledger
    kill "$(<g3/pid)"
}

check_copy() {
    local READER=4
    # Only the copy is left, and the restored policy has an empty target.
    rm -r store copy
    add_host 4
    # Without an authority, no new order replaces the stored result of the last one.
    sed '/^acme/d; /^raft/d; s/n1/n4/; s/192.0.2.1/192.0.2.4/; s|/store|/second|' n1.toml >n4.toml
    start_node 4
    BLIXARD_SOCKET="$WORK/n4/blixard.sock"
    # Without --force, the restore first spends 25 s looking for the old cluster.
    prints '[4,[]]' query '[.vms, .lost_secrets]' cluster restore --force
    writes_on db db-copy
    writes_on ledger ledger-copy
    has_settings 4
    restores_recovery_points
    has_web 4
    json_matches 'any(.check == "certificates" and (.advice | test("unreachable.*ACME order failed")))' sh -c 'blixard --json doctor || true'

    step 'the autoscaler has its minimum'
    blixard deployment scale web 1 --no-wait
    eventually prints 2 query '.[].replicas' deployment list
}

run_steps volumes cluster copy
