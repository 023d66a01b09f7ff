#!/usr/bin/env bash
# Mistakes can be undone: the trash, backups of deleted VMs, and a restore drill. STEPS selects among the checks.
# shellcheck source=tests/e2e/scenarios/faults.sh
. "$(dirname "$0")/faults.sh"
# shellcheck source=tests/e2e/scenarios/counter.sh
. "$SCENARIOS/counter.sh"
NEVER='0 0 29 2 *'
start_cluster 1
blixard volume create data --size 16M
# The disk has no boot sector, so a VM cannot start without the image's kernel.
build_counter_image kernel
truncate -s 1M blank.raw
blixard image import app blank.raw --kernel kernel
blixard vm create db --image app --memory 32 --disk data --label app=db
await_count db

names() { blixard --json "$@" | jq -r 'map(.name) | join(" ")'; }

check_trash() {
    local last
    # The VM's log is deleted with it.
    ln n1/logs/db.log console
    blixard vm delete db
    # The guest has shut down in order, with one last write.
    grep -ax 'power off' console
    last=$((16#$(grep -a '^@T' console | tail -n 1 | cut -d ' ' -f 3)))
    prints db names trash list
    blixard vm create db --disk db:0.01 --memory 32
    refuses 'under another name with --as' blixard trash restore db
    blixard vm delete db --purge
    blixard trash restore db
    await_count db
    booted_with db "$last" "$last"
    counter_is_consistent db
    prints '' names trash list

    blixard volume create scratch --size 16M
    blixard volume snapshot create scratch one
    blixard volume delete scratch
    blixard volume create scratch --size 32M
    shows scratch. blixard describe volume scratch
    prints '' names volume snapshot list scratch
    blixard trash restore scratch --as old
    prints one names volume snapshot list old
    blixard volume delete old
    blixard volume delete scratch
    blixard trash purge old
    blixard cluster settings --trash 1s
    eventually prints '' names trash list
    blixard cluster settings --trash 1d
}

check_snapshots() {
    blixard vm create small --disk small:16M --memory 32
    blixard vm stop small --now
    blixard vm snapshot create small one
    blixard volume create extra --size 16M
    blixard volume attach extra small
    prints one names vm snapshot list small
    blixard vm fork small earlier --snapshot one
    prints 1 field earlier 'spec.disks | length'
    blixard vm delete earlier --purge
    blixard vm delete small --purge
    blixard volume delete extra --purge
}

check_policy() {
    blixard backup create typo --schedule "$NEVER" --selector app=database
    refuses 'covers no volume' blixard backup run typo
    shows typo blixard doctor
    blixard backup create typo --schedule "$NEVER" --keep 2 2>&1 | grep 'keep: 7 -> 2'
    blixard backup delete typo
}

check_backup() {
    local booted before after suspended
    blixard backup create nightly --schedule "$NEVER" --keep 3 --copy-to "file://$WORK/second"
    blixard volume snapshot create data backup.nightly.mine
    before=$(last_count db)
    blixard backup run nightly
    after=$(last_count db)
    blixard backup update nightly --set 'schedule=0 1 29 2 *'
    json_matches '.[0].last_success_ms > 0' blixard --json backup list
    await_count db 3
    blixard vm suspend db
    booted=$(last_boot db) suspended=$(last_count db)
    blixard backup run nightly
    blixard vm delete db --purge
    blixard backup run nightly
    prints 'db db' names backup show db
    # The backups keep the image's kernel.
    blixard image delete app:1
    prints '' names image list

    blixard backup restore db --as copy
    await_count copy 2
    prints "T $booted $((suspended + 1)) $((suspended + 1))" sed -n 1p <(counter_lines copy)
    counter_is_consistent copy
    blixard vm delete copy --purge
    blixard volume delete data --purge
    blixard backup restore db --id "$(blixard --json backup show db | jq '.[0].id')"
    await_count db
    booted_with db "$before" $((after + 1))
    counter_is_consistent db
    prints db field db spec.labels.app
}

check_drill() {
    local booted before flushed
    booted=$(last_boot db) before=$(last_count db)
    blixard backup run nightly
    add_host 2
    start_node 2
    refuses 'is alive' on 2 blixard cluster restore
    on 2 blixard cluster restore --drill
    # Separate forks are from different instants only if the VM happens to publish between them.
    grep -a 'forked group=' "$WORK/n2/glidefs.log"
    on 2 blixard vm start db
    CONSOLE_NODE=2 await_count db
    CONSOLE_NODE=2 booted_with db "$before" "$(CONSOLE_NODE=1 last_count db)"
    CONSOLE_NODE=2 counter_is_consistent db
    on 2 blixard vm delete db --purge

    local CONSOLE_NODE=1
    await_count db 2
    prints "$booted" last_boot db
    flushed=$(last_count db)
    blixard vm restart db
    await_reboot db "$booted"
    booted_with db "$flushed" "$(last_count db)"
    counter_lost_nothing db
}

run_steps trash snapshots policy backup drill
