#!/usr/bin/env bash
# VMs start, roll back and restore after their disks were attached or detached while they were stopped. A deleted name blocks
# only changes to a resource of that name in another namespace. STEPS selects among the checks.
# shellcheck disable=SC2016 # The backticks are part of the messages.
# shellcheck source=tests/e2e/scenarios/faults.sh
. "$(dirname "$0")/faults.sh"
# Only the race in check_swap depends on the store's latency, which would double the duration.
PATIENCE=30 STORE_PROFILE=instant
start_cluster 2
import_halt_image

# stopped_vm NAME OPTION...: the VM has run with the disks NAME and NAME-data.
stopped_vm() {
    blixard vm create "$1" --image halt --memory 32 --disk "$1-data:16M" "${@:2}"
    blixard vm stop "$1" --now
}

disks() { field "$1" 'spec.disks | map(.name) | sort | join(" ")'; }
# volumes PREFIX
volumes() { blixard --json volume list | jq -r --arg prefix "$1" 'map(.name | select(startswith($prefix))) | sort | join(" ")'; }

# Each disk is still in its former VM's group, so both nodes open both groups.
check_swap() {
    local vm
    stopped_vm left --label app=swap --apart app=swap
    stopped_vm right --label app=swap --apart app=swap
    for vm in left right; do blixard volume detach "$vm-data"; done
    blixard volume attach left-data right
    blixard volume attach right-data left
    s3_set cloud=1
    blixard vm start left &
    blixard vm start right
    wait $!
    s3_set cloud=0
    is_group left left right-data
    is_group right right left-data
}

check_repeated_rollback() {
    stopped_vm db
    blixard vm snapshot create db clean
    blixard volume detach db-data
    blixard vm snapshot restore db clean 2>&1 | tee notes
    shows 'disk `db-data` is no longer attached' cat notes
    blixard vm stop db --now
    blixard vm snapshot restore db clean 2>&1 | tee notes
    shows 'disk `db-data-2` is a copy from an earlier rollback' cat notes
    prints 'db db-data-3' disks db
    prints 'db db-data db-data-3' volumes db
}

check_backup() {
    stopped_vm web --label app=web
    blixard volume create late --size 16M
    blixard volume attach late web
    blixard backup create nightly --schedule '0 0 29 2 *' --selector app=web
    blixard backup run nightly
    blixard backup restore web --as copy
    prints 3 field copy 'spec.disks | length'
    is_group copy "$(disks copy)"
    prints 'late web web-data' disks web
}

# In a copy of `app`, both `app-data` and `data` would be `COPY-data`.
check_similar_names() {
    local vm
    stopped_vm app --label app=similar
    blixard volume create data --size 32M
    blixard volume attach data app
    blixard vm start app
    blixard vm stop app --now
    blixard backup create similar --schedule '0 0 29 2 *' --selector app=similar
    blixard backup run similar
    blixard backup restore app --as restored
    blixard vm fork app forked
    for vm in restored forked; do
        prints '16 32' field "$vm" 'spec.disks[1:] | map(.size_gb * 1024) | join(" ")'
        is_group "$vm" "$(disks "$vm")"
        blixard vm stop "$vm" --now
    done
}

check_deleted_name() {
    local team
    for team in shop lab; do
        blixard namespace create "$team"
        blixard --namespace "$team" vm create api --image halt --memory 32
    done
    blixard --namespace lab vm delete api --purge
    prints shop field api namespace
    refuses 'was deleted from namespace `lab`' blixard vm stop api --now
    refuses 'was deleted from namespace `lab`' blixard vm delete api
    prints running field api phase
    blixard --namespace shop vm stop api --now
    blixard describe api
}

run_steps repeated_rollback backup similar_names deleted_name swap
