#!/usr/bin/env bash
# A failover discards flushed writes only if the VM's policy allows it, and then they can be recovered.
# The argument `short` runs only the lossless policy. STEPS selects among the checks.
# shellcheck source=tests/e2e/scenarios/faults.sh
. "$(dirname "$0")/faults.sh"
CHECKS=(power_cut store_outage lossless manual)
[[ ${1:-} != short ]] || CHECKS=(lossless)
start_cluster 3
blixard vm create db --image base --memory 128 --disk data:16M:/data
eventually write_records db 1 1
guest db 'echo 1 >/data/last; sync'
LAST=1

# Flushes ten more records, which stay on the VM's node while the store is cut.
write_more() {
    write_records db $((LAST + 1)) $((LAST + 10))
    LAST=$((LAST + 10))
    guest db "echo $LAST >/data/last; sync"
}

set_policy() {
    blixard vm stop db
    blixard vm update db --failover "$1"
    blixard vm start db
    eventually has_records db "$LAST"
}

check_power_cut() {
    local late first second
    late=$(home db)
    read -r first second < <(others "$late" | xargs)
    cut_store
    write_more
    power_off 1 2 3
    restore_store
    power_on "$first" "$second"
    ask "$first"
    eventually shows 'regained its quorum' field db why
    power_on "$late"
    eventually has_records db "$LAST"
}

check_store_outage() {
    local node booted
    node=$(home db) booted=$(boot_id db)
    ask "$(others "$node" | head -n 1)"
    cut_store
    write_more
    ip link set "port$node" down
    eventually shows lost blixard nodes
    eventually shows 'store unreachable' blixard nodes
    ip link set "port$node" up
    eventually prints "$booted" boot_id db
    restore_store
    eventually lacks 'store unreachable' blixard nodes
    has_records db "$LAST"
}

check_lossless() {
    local node booted published=$LAST
    set_policy lossless
    node=$(home db)
    ask "$(others "$node" | head -n 1)"
    refuses 'lost or broken' blixard vm failover db --accept-loss
    cut_store "$node"
    write_more
    power_off "$node"
    restore_store
    eventually shows 'policy is lossless' field db why
    refuses 'policy is lossless' blixard cluster drain "n$node"
    blixard cluster drain "n$node" --undo
    refuses 'may exist only on' blixard vm failover db
    blixard vm failover db --accept-loss
    eventually has_records db "$published"
    prints "$published" guest db 'cat /data/last'
    is_group db db data
    refuses "still on n$node" blixard salvage restore db

    step 'the old node returns, and its writes boot as a VM'
    booted=$(boot_id db)
    power_on "$node"
    eventually blixard vm migrate db --to "n$node" --downtime-max 60000
    prints "$booted" boot_id db
    eventually shows 'blixard salvage restore db' blixard vm list
    shows 'blixard salvage restore db' blixard doctor
    eventually blixard salvage restore db --boot
    eventually has_records db-salvage "$LAST"
    prints "$LAST" guest db-salvage 'cat /data/last'
    prints null field db salvage
    blixard vm delete db-salvage --purge
    LAST=$published
}

check_manual() {
    local node
    set_policy manual
    node=$(home db)
    ask "$(others "$node" | head -n 1)"
    write_more
    power_off "$node"
    eventually shows 'policy is manual' field db why
    refuses 'vm failover' blixard cluster remove "n$node"
    power_on "$node"
    eventually has_records db "$LAST"
    prints "$node" home db
}

run_steps "${CHECKS[@]}"
