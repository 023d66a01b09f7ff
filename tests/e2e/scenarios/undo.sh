#!/usr/bin/env bash
# Mistakes can be undone: the trash, backups of deleted VMs, and a restore drill. STEPS selects among the checks.
# shellcheck source=tests/e2e/scenarios/faults.sh
. "$(dirname "$0")/faults.sh"
NEVER='0 0 29 2 *'
start_cluster 1
blixard volume create data --size 16M
blixard image import app builtin:base
blixard vm create db --image app --memory 128 --disk data --label app=db
eventually write_records db 1 3

names() { blixard --json "$@" | jq -r 'map(.name) | join(" ")'; }

check_trash() {
    write_unsynced db /note recent
    blixard vm delete db
    prints db names trash list
    blixard vm create db --disk db:0.01 --memory 32
    refuses 'under another name with --as' blixard trash restore db
    blixard vm delete db --purge
    blixard trash restore db
    eventually has_records db 3
    prints recent guest db 'cat /note'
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
    local booted
    blixard backup create nightly --schedule "$NEVER" --keep 3 --copy-to "file://$WORK/second"
    blixard volume snapshot create data backup.nightly.mine
    blixard backup run nightly
    blixard backup update nightly --set 'schedule=0 1 29 2 *'
    json_matches '.[0].last_success_ms > 0' blixard --json backup list
    write_records db 4 6
    booted=$(boot_id db)
    blixard vm suspend db
    blixard backup run nightly
    blixard vm delete db --purge
    blixard backup run nightly
    prints 'db db' names backup show db
    # The backups keep the image's kernel.
    blixard image delete app:1
    prints '' names image list

    blixard backup restore db --as copy
    eventually has_records copy 6
    prints "$booted" boot_id copy
    blixard vm delete copy --purge
    blixard volume delete data --purge
    blixard backup restore db --id "$(blixard --json backup show db | jq '.[0].id')"
    eventually has_records db 3
    prints db field db spec.labels.app
}

check_drill() {
    local booted
    blixard backup run nightly
    booted=$(boot_id db)
    add_host 2
    start_node 2
    refuses 'is alive' on 2 blixard cluster restore
    on 2 blixard cluster restore --drill
    on 2 blixard vm start db
    eventually on 2 blixard vm exec db -- sh -ec 'grep -x 3 /records; echo drill >/records; sync'
    on 2 blixard vm delete db --purge
    prints "$booted" boot_id db
    blixard vm restart db
    eventually has_records db 3
}

run_steps trash snapshots policy backup drill
