#!/usr/bin/env bash
# Operations meet an outage, a change of leader, or each other. Each step follows a public bug report of a similar system.
# shellcheck disable=SC2016 # The guests expand these variables.
# shellcheck source=tests/e2e/scenarios/faults.sh
. "$(dirname "$0")/faults.sh"
QUEUED=${QUEUED:-100}

has_phase() { prints "$2" field "$1" phase; }
snapshots() { blixard --json "$1" snapshot list "$2" | jq -r '.[].name'; }
leader() { blixard --json nodes | jq -r '.[] | select(.role == "leads").name'; }

# KubeVirt issue 9998: a snapshot that fails leaves the guest frozen.
check_checkpoint_in_outage() {
    s3_set delay_ms=1500
    blixard vm snapshot create db lost --with-memory &>/dev/null &
    sleep 4
    cut_store ''
    eventually guest db true
    restore_store
    s3_set delay_ms=0
    wait $! || true
    eventually guest db 'echo thawed >/file; sync'
    eventually blixard vm snapshot create db later --with-memory
}

# LXD issue 11407: concurrent snapshots with one name delete each other.
check_same_name() {
    local round volume_status vm_status
    for round in 1 2 3; do
        blixard volume snapshot create db "race-$round" &
        vm_status=0 volume_status=0
        blixard vm snapshot create db "race-$round" || vm_status=$?
        wait $! || volume_status=$?
        # Both may be refused, but a success must last.
        ((vm_status != 0 && volume_status != 0)) || { sleep 3 && snapshots volume db | grep -x "race-$round"; }
    done
}

# KubeVirt pull request 14728: the number of network queues follows the definition instead of the running guest.
check_queues_after_restore() {
    blixard vm snapshot create db one-cpu --with-memory
    blixard vm update db --cpus 4 --restart
    eventually prints 4 guest db nproc
    blixard vm stop db --now
    blixard vm snapshot restore db one-cpu
    blixard vm migrate db
    prints 1 guest db nproc
    eventually guest db 'ping -c 1 -W 1 10.52.0.1'
}

# LXD issue 17568: a stop is lost while another operation is stuck.
check_stop_during_rollback() {
    blixard vm stop db --now
    s3_set delay_ms=1000
    blixard vm snapshot restore db one-cpu &>/dev/null &
    eventually shows rollback blixard vm show db
    cut_store ''
    refuses 'is being rolled back' blixard vm stop db --now
    restore_store
    s3_set delay_ms=0
    wait $! || true
    eventually guest db true
}

# etcd issue 8975: requests fail while the leadership moves.
check_snapshots_during_handover() {
    local old round
    old=$(leader)
    [[ $old != "$(field db node)" ]] || blixard vm migrate db
    (for round in {1..12}; do blixard vm snapshot create db "handover-$round"; done) &
    blixard cluster drain "$old"
    eventually differs "$old" leader
    wait $!
    prints 12 grep -c handover < <(snapshots vm db)
    blixard cluster drain --undo "$old"
}

# Kubernetes issues 83471 and 95750: starts that cannot finish block a stop.
check_stop_behind_stuck_starts() {
    import_halt_image
    seq -f 'queued-%g' "$QUEUED" >queued
    blixard vm create source --image halt --memory 32
    blixard vm snapshot create source halted
    cut_store ''
    xargs -P 8 -I{} blixard vm create {} --image halt --memory 32 --no-wait <queued >/dev/null
    sleep 20
    blixard vm stop "queued-$QUEUED" --now --no-wait
    blixard vm stop source --now --no-wait
    PATIENCE=20 eventually exits 1 pgrep -r R,S,D -f 'guest=source '
    restore_store
    eventually has_phase "queued-$QUEUED" stopped
    eventually json_matches "map(select(.phase == \"running\")) | length == $QUEUED" blixard --json vm list
}

start_cluster 3
blixard cluster settings --vcpus-per-cpu 100 >/dev/null
blixard network create app --subnet 10.52.0.0/24
blixard vm create db --image base --memory 128 --network app
eventually guest db true
run_steps checkpoint_in_outage same_name queues_after_restore stop_during_rollback snapshots_during_handover stop_behind_stuck_starts
