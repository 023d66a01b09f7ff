#!/usr/bin/env bash
# All disks of a VM come from one instant. The guest flushes each record to one disk after the other, so no copy of the VM may
# have a record that an earlier disk lacks. STEPS selects among the checks.
# shellcheck disable=SC2016 # The guests expand these variables.
# shellcheck source=tests/e2e/scenarios/faults.sh
. "$(dirname "$0")/faults.sh"

setup() {
    start_cluster 3
    blixard vm create db --image base --memory 128 --disk log:64M:/log --label app=db
    eventually guest db true
    is_group db db log
    blixard volume create table --size 64M
    blixard volume attach table db --mount /table
    is_group db db log table
}

# Starts again at record 1. The table's disk changes first, so that separate publish timers would be 4 s apart.
start_writer() {
    guest db 'kill $(cat /run/writer) 2>/dev/null || true; sleep 0.5; : >/table/records; : >/log/records; sync'
    blixard vm snapshot create db "empty-$SECONDS"
    blixard vm exec -d db -- sh -ec 'echo $$ >/run/writer; append() { echo $1 >>$2; sync $2; }; append 0 /table/other; sleep 4
        for i in $(seq 20000); do append $i /log/records; append $i /table/records; sleep 0.05; done'
    keeps_writing
}

count() { guest "$1" "wc -l </$2/records"; }
keeps_writing() { eventually json_matches ". > $(count db table) + 5" count db table; }

# is_consistent VM: the VM must not be writing.
is_consistent() {
    local log table
    eventually guest "$1" true
    log=$(count "$1" log) table=$(count "$1" table)
    ((table > 0 && (log == table || log == table + 1))) || fail "$1 has $log records in its log and $table in its table"
    guest "$1" "seq $log | cmp - /log/records; seq $table | cmp - /table/records"
}

check_hotplug() {
    local round booted
    booted=$(boot_id db)
    start_writer
    blixard volume create extra --size 16M
    for round in 1 2 3; do
        blixard volume attach extra db --mount /extra
        is_group db db log table extra
        prints "$(seq "$round")" guest db "echo $round >>/extra/rounds; cat /extra/rounds"
        ((round != 2)) || blixard vm migrate db
        blixard volume detach extra
        is_group db db log table
        keeps_writing
    done
    blixard volume delete extra --purge

    step 'glidefs group set'
    glidefs_of "$(home db)" group set db log
    is_group db db log
    glidefs_of "$(home db)" group set db log table
    is_group db db log table
    keeps_writing
    prints "$booted" boot_id db
    lacks 'I/O error' guest db dmesg
    guest db 'kill $(cat /run/writer); sync; echo 3 >/proc/sys/vm/drop_caches'
    is_consistent db
}

check_copies() {
    local copy
    start_writer
    blixard backup create nightly --schedule '0 0 29 2 *' --selector app=db
    blixard backup run nightly
    blixard vm fork db forked
    blixard backup restore db --as restored
    for copy in forked restored; do
        is_consistent "$copy"
        is_group "$copy" "$(field "$copy" 'spec.disks | map(.name) | join(" ")')"
        blixard vm delete "$copy" --purge
    done
    keeps_writing
}

check_failover() {
    local node migrated flushed
    start_writer
    blixard vm migrate db
    node=$(home db) migrated=$(count db table)
    ask "$(others "$node" | head -n 1)"
    # Long enough for GlideFS to publish in the middle of the writes.
    sleep 18
    cut_store "$node"
    keeps_writing
    flushed=$(count db table)
    power_off "$node"
    restore_store
    eventually differs "$node" home db
    is_consistent db
    json_matches ". > $migrated and . < $flushed" count db table
    is_group db db log table

    step 'the salvage has every flushed record'
    power_on "$node"
    eventually blixard salvage restore db --boot
    is_consistent db-salvage
    json_matches ". >= $flushed" count db-salvage table
    blixard vm delete db-salvage --purge
}

check_one_volume() {
    guest db 'echo old | tee /log/note >/table/note'
    blixard volume snapshot create table own
    json_matches 'all(.name != "own")' blixard --json volume snapshot list log
    guest db 'echo new | tee /log/note >/table/note'
    blixard vm stop db
    blixard volume restore table own
    blixard volume snapshot delete table own
    blixard vm start db
    eventually prints $'new\nold' guest db 'cat /log/note /table/note'
    is_group db db log table

    step 'a volume leaves a stopped VM, and runs on another node'
    local node
    node=$(home db)
    blixard vm stop db
    blixard volume detach table
    blixard cluster drain "n$node"
    blixard vm create other --image base --memory 128 --disk table:64M:/table --label app=db --apart app=db
    blixard cluster drain "n$node" --undo
    blixard vm start db
    eventually prints old guest other 'cat /table/note'
    is_group other other table
    is_group db db log
    blixard vm delete other --purge
    blixard volume delete table --purge
    eventually prints new guest db 'echo more >/log/more; sync; cat /log/note'
}

setup
run_steps hotplug copies failover one_volume
