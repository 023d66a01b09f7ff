#!/usr/bin/env bash
# A failover discards flushed writes only if the VM's policy allows it, and then they can be recovered.
# The arguments name the checks to run. `auto` needs the default policy, so it must precede `lossless` and `manual`.
# shellcheck source=tests/e2e/scenarios/faults.sh
. "$(dirname "$0")/faults.sh"
# shellcheck source=tests/e2e/scenarios/counter.sh
. "$SCENARIOS/counter.sh"
(($#)) || set -- power_cut store_outage auto lossless manual
start_cluster 3
import_counter_image
create_counter db

# Sets NODE and BOOT to the VM's current ones, and sends later commands to another node.
locate() {
    NODE=$(home db) BOOT=$(last_boot db)
    ask "$(others "$NODE" | head -n 1)"
}

# Publishes the VM's writes up to the count PUBLISHED, and then lets it flush some that cannot leave its node.
write_unpublished() {
    PUBLISHED=$(last_count db)
    glidefs_of "$NODE" export drain db >/dev/null
    cut_store "$NODE"
    await_count db 3
}

set_policy() {
    local booted flushed
    blixard vm stop db
    booted=$(last_boot db) flushed=$(last_count db)
    blixard vm update db --failover "$1"
    blixard vm start db
    await_reboot db "$booted"
    booted_with db "$flushed"
}

# failed_over FLUSHED: another node runs the VM from its last publish, without the later writes up to FLUSHED.
failed_over() {
    await_reboot db "$BOOT"
    differs "$NODE" home db
    booted_with db "$PUBLISHED" $(($1 - 1))
    counter_is_consistent db
    is_group db db db-b
}

# salvage_has FLUSHED: the writes that the failover left behind boot as a VM.
salvage_has() {
    eventually shows 'blixard salvage restore db' blixard vm list
    shows 'blixard salvage restore db' blixard doctor
    eventually blixard salvage restore db --boot
    await_count db-salvage
    booted_with db-salvage "$1"
    counter_is_consistent db-salvage
    prints null field db salvage
    blixard vm delete db-salvage --purge
}

check_power_cut() {
    local first second flushed
    locate
    read -r first second < <(others "$NODE" | xargs)
    write_unpublished
    power_off 1 2 3
    flushed=$(last_count db)
    restore_store
    power_on "$first" "$second"
    eventually shows 'regained its quorum' field db why
    power_on "$NODE"
    await_reboot db "$BOOT"
    booted_with db "$flushed"
    counter_is_consistent db
}

check_store_outage() {
    locate
    cut_store
    await_count db 3
    ip link set "port$NODE" down
    eventually shows lost blixard nodes
    eventually shows 'store unreachable' blixard nodes
    ip link set "port$NODE" up
    await_count db 2
    restore_store
    eventually lacks 'store unreachable' blixard nodes
    await_count db
    prints "$BOOT" last_boot db
    counter_is_consistent db
}

boots() { counter_lines db B | wc -l; }
old_count() { CONSOLE_NODE=$NODE last_count db; }
has_hypervisor() { ip netns pids "n$NODE" | xargs ps -o comm= | grep qemu; }

check_auto() {
    local boots flushed booted
    locate
    boots=$(boots)
    write_unpublished
    ip link set "port$NODE" down
    restore_store

    step 'the old copy is paused before the new one boots'
    eventually prints $((boots + 1)) boots
    flushed=$(old_count)
    await_count db 3
    prints "$flushed" old_count
    failed_over "$flushed"
    shows 'continues from its last publish' blixard events --of db

    step 'the old node returns, kills its copy and saves the unpublished writes'
    booted=$(last_boot db)
    ip link set "port$NODE" up
    eventually exits 1 has_hypervisor
    salvage_has "$flushed"
    prints "$booted" last_boot db
    counter_is_consistent db
}

check_lossless() {
    local flushed booted
    set_policy lossless
    locate
    refuses 'lost or broken' blixard vm failover db --accept-loss
    write_unpublished
    power_off "$NODE"
    flushed=$(last_count db)
    restore_store
    eventually shows 'policy is lossless' field db why
    refuses 'policy is lossless' blixard cluster drain "n$NODE"
    blixard cluster drain "n$NODE" --undo
    refuses 'may exist only on' blixard vm failover db
    blixard vm failover db --accept-loss
    failed_over "$flushed"
    refuses "still on n$NODE" blixard salvage restore db

    step 'the old node returns, and its writes boot as a VM'
    booted=$(last_boot db)
    power_on "$NODE"
    eventually blixard vm migrate db --to "n$NODE" --downtime-max 60000
    await_count db 2
    prints "$booted" last_boot db
    salvage_has "$flushed"
    counter_is_consistent db
}

check_manual() {
    local flushed
    set_policy manual
    locate
    await_count db 3
    power_off "$NODE"
    flushed=$(last_count db)
    eventually shows 'policy is manual' field db why
    refuses 'vm failover' blixard cluster remove "n$NODE"
    power_on "$NODE"
    await_reboot db "$BOOT"
    booted_with db "$flushed"
    prints "$NODE" home db
    counter_is_consistent db
}

run_steps "$@"
