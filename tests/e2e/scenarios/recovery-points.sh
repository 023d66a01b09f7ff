#!/usr/bin/env bash
# Snapshots, backups and the trash restore a VM, whatever happened to its disks and surroundings. STEPS selects among the checks.
# random-recovery.sh combines such changes at random.
# shellcheck disable=SC2016 # The backticks are part of the messages.
# shellcheck source=tests/e2e/scenarios/faults.sh
. "$(dirname "$0")/faults.sh"
NEVER='0 0 29 2 *'
start_cluster 1

names() { blixard --json "$@" | jq -r 'map(.name) | join(" ")'; }
automatic_snapshots() { blixard --json volume snapshot list "$1" | jq 'map(select(.name | startswith("before-"))) | length'; }
live_exports() { glidefs_of 1 export list --all --json | jq -r '.[] | select(.role != "deleted").name'; }

check_sync() {
    blixard vm create notes --image base --memory 128 --disk kept:16M:/kept
    eventually write_unsynced notes /kept/first checkpoint
    blixard vm snapshot create notes one --with-memory
    blixard vm fork notes booted --snapshot one
    eventually prints checkpoint guest booted 'cat /kept/first'
    blixard vm delete booted --purge

    write_unsynced notes /kept/second suspend
    blixard vm suspend notes
    blixard vm delete notes
    blixard vm create heir --image base --memory 128 --disk kept:16M:/kept
    eventually prints suspend guest heir 'cat /kept/second'

    step 'the restored VM gets a copy of a volume that is in use'
    shows 'has a copy' blixard trash restore notes
    eventually prints suspend guest notes 'cat /kept/second; echo changed >/kept/second; sync'
    prints suspend guest heir 'echo 3 >/proc/sys/vm/drop_caches; cat /kept/second'
    blixard vm delete notes --purge

    step 'or that is in the trash'
    write_unsynced heir /kept/third delete
    blixard vm delete heir
    blixard volume delete kept
    shows 'has a copy' blixard trash restore heir
    blixard trash purge kept
    eventually prints delete guest heir 'cat /kept/third'
    blixard vm delete heir --purge

    step 'a guest without an agent cannot be synced'
    blixard vm create silent --disk silent:16M --memory 32
    blixard vm suspend silent
    shows 'cannot sync' blixard events --of silent
    blixard vm delete silent --purge
}

check_changed_disks() {
    local booted
    blixard vm create db --image base --memory 128 --disk old:16M:/old
    eventually guest db 'echo first | tee /note >/old/note'
    booted=$(boot_id db)
    blixard vm snapshot create db cold
    blixard vm snapshot create db warm --with-memory
    blixard volume create new --size 16M
    blixard volume attach new db --mount /new
    guest db 'echo second | tee /note /old/note >/new/note'
    blixard volume grow db 2G
    blixard volume detach old
    blixard volume delete old --purge
    blixard vm stop db
    blixard vm update db --memory 160
    prints 'cold warm' names vm snapshot list db

    blixard vm fork db resumed --snapshot warm --with-memory
    prints "$booted" boot_id resumed
    is_first resumed
    blixard vm delete resumed --purge
    blixard vm snapshot restore db warm
    eventually prints "$booted" boot_id db
    is_first db

    step 'the trash keeps the snapshots, without their memory'
    blixard vm delete db
    blixard trash restore db --as back
    blixard vm stop back --now
    blixard vm snapshot restore back warm
    is_first back
    blixard vm fork back booted --snapshot cold
    is_first booted
    blixard vm delete booted --purge

    step 'the first rollback can be undone'
    blixard vm fork back undone --snapshot "$(blixard --json vm snapshot list back | jq -r '.[2].name')"
    eventually prints $'second\nsecond' guest undone 'cat /note /new/note'
    prints 160 field undone spec.memory_mb
    blixard vm delete undone --purge
    blixard vm delete back --purge
}

is_first() {
    json_matches '.spec | .memory_mb == 128 and (.disks | length) == 2' blixard --json vm show "$1"
    eventually prints $'first\nfirst' guest "$1" 'sync; echo 3 >/proc/sys/vm/drop_caches; cat /note /old/note'
}

check_surroundings() {
    local image note
    blixard image import app builtin:base
    image=$(blixard --json image list | jq -r '.[] | select(.name == "app").id')
    blixard network create private --internal
    printf value | blixard secret set password
    blixard vm create web --image app --memory 128 --network private --port 8080:80 --secret PASSWORD=password -- sleep 3600
    eventually guest web 'echo precious >/note'
    blixard vm snapshot create web one
    blixard vm delete web
    blixard image delete app:1
    blixard network delete private
    blixard secret delete password
    blixard vm create rival --disk rival:16M --memory 32 --port 8080:80

    blixard trash restore web 2>&1 | tee restored
    for note in 'network `private` was deleted' 'port 8080 is in use' 'secret `password` no longer exists'; do
        shows "$note" cat restored
    done
    json_matches 'any(.name == "private" and .internal)' blixard --json network list
    eventually prints precious guest web 'cat /note'
    blixard vm fork web copy --snapshot one
    blixard vm delete web --purge
    eventually prints precious guest copy 'cat /note'

    step 'the kernel is deleted with the last recovery point'
    blixard vm delete copy
    shows "$image" live_exports
    blixard trash purge copy
    eventually lacks "$image" live_exports
    blixard vm delete rival --purge
}

check_automatic_snapshots() {
    local number
    blixard volume create data --size 16M
    blixard volume snapshot create data clean
    # The store's latency would only add minutes.
    s3_set cloud=0
    for number in {1..135}; do blixard volume restore data clean >/dev/null; done
    prints 8 automatic_snapshots data
    for number in {1..119}; do blixard volume snapshot create data "own-$number" >/dev/null; done
    s3_set cloud=1
    refuses 128 blixard volume snapshot create data surplus
    blixard backup create nightly --schedule "$NEVER"
    blixard backup run nightly
    prints 7 automatic_snapshots data
    blixard volume restore data clean
    prints 7 automatic_snapshots data
    json_matches 'length == 128' blixard --json volume snapshot list data
    blixard backup restore data --as restored
}

run_steps sync changed_disks surroundings automatic_snapshots
