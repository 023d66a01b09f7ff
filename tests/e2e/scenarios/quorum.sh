#!/usr/bin/env bash
# A node without a quorum refuses changes, and runs its VM for as long as the store confirms that it owns the disks.
# dense-node.sh does the same with hundreds of VMs.
# shellcheck source=tests/e2e/scenarios/faults.sh
. "$(dirname "$0")/faults.sh"
# shellcheck source=tests/e2e/scenarios/counter.sh
. "$SCENARIOS/counter.sh"
start_cluster 3
import_counter_image
create_counter db
node=$(home db) booted=$(last_boot db)
mapfile -t majority < <(others "$node")
ask "$node"

is_paused() {
    local before
    ls "n$node"/vms/db.*/paused-by-guard
    before=$(last_count db)
    sleep 3
    prints "$before" last_count db
}

step 'changes are refused, and the VM outlives the quorum lease'
power_off "${majority[@]}"
# Commands run in the background, because each may wait 15 s for a leader.
refuses 'no quorum' blixard volume create refused --size 16M &
commands=($!)
# The lease lasts 4 s, and the guest writes at most once a second.
await_count db 8

step 'a listing shows the last known state, and the log still works'
refuses STALE blixard nodes &
commands+=($!)
exits 1 blixard --json vm list >listed &
commands+=($!)
shows "@T $booted" blixard vm logs db &
commands+=($!)

step 'without the store as well, the guard pauses the VM'
cut_store "$node"
eventually is_paused
grep 'paused: neither the cluster nor the store' "n$node/guard.log"

step 'the store alone resumes it'
restore_store
await_count db 2
for command in "${commands[@]}"; do wait "$command"; done
json_matches 'map([.name, .stale]) == [["db", true]]' cat listed

step 'the majority returns, and the same boot continues'
power_on "${majority[@]}"
eventually is_healthy
eventually blixard volume create accepted --size 16M
await_count db 2
prints "$node" home db
prints "$booted" last_boot db
counter_lost_nothing db
step passed
