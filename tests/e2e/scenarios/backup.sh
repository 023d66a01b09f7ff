#!/usr/bin/env bash
# A backup to a second store, restores from that copy, the scrub, and a restore on a new cluster after the node and its store are lost.
# recovery.sh has the long variant, with Linux guests.
# shellcheck source=tests/e2e/scenarios/cluster.sh
. "$(dirname "$0")/cluster.sh"
# shellcheck source=tests/e2e/scenarios/counter.sh
. "$SCENARIOS/counter.sh"
install -m 600 /dev/stdin password <<<'a password for the test'
NODE_CONFIG="glidefs.encryption_password_file = \"$WORK/password\""
start_cluster 1
import_counter_image

step 'a backup of a running VM and a suspended one'
create_counter idle
blixard vm suspend idle
idle_boot=$(last_boot idle)
create_counter db
blixard secret set token <<<hunter2
blixard backup create nightly --schedule '0 0 29 2 *' --copy-to "$BUCKET/second"
before=$(last_count db)
blixard backup run nightly
after=$(last_count db)
await_count db 3

step 'the copy restores a VM, with its memory if it was suspended'
blixard backup restore db --from-copy nightly --as copied
await_count copied
booted_with copied "$before" $((after + 1))
json_matches '.[0] | .has_memory and .disks == ["idle", "idle-b"]' blixard --json backup show idle
blixard backup restore idle --from-copy nightly --as resumed
await_count resumed
prints "$idle_boot" last_boot resumed
counter_lost_nothing resumed
blixard vm delete copied --purge
blixard vm delete resumed --purge
eventually prints '' find store -path '*/download.*/seg/*' -type f

step 'the copy keeps a volume that was purged with its backups'
json_matches '.[0].keep_deleted_days == 7' blixard --json backup list
blixard backup create copy --keep 0 --schedule '0 0 29 2 *' --copy-to "$BUCKET/third"
blixard backup keep-deleted copy 2
create_counter gone
blixard vm stop gone --now
count=$(last_count gone)
blixard backup run copy
blixard vm delete gone --purge
blixard backup run copy
blixard backup restore gone --from-copy copy --as root
blixard backup restore gone-b --from-copy copy
refuses 'the copy has no' blixard backup restore absent --from-copy copy
blixard vm create back --memory 32 --disk root --disk gone-b
await_count back
booted_with back "$count"
blixard vm stop back --now

step 'a name that two purged volumes had needs a choice'
blixard volume create twice --size 1M
blixard backup run copy
blixard volume delete twice
blixard volume create twice --size 2M
blixard backup run copy
blixard volume delete twice --purge
blixard trash purge twice
refuses 'choose one with --export: twice (as of' blixard backup restore twice --from-copy copy

step 'the scrub reports damage'
blixard cluster settings --scrub 1s
find store -path '*/download.*/seg/*' -type f -delete
eventually refuses 'in the store are damaged' blixard doctor
eventually json_matches 'any(.about == "back" and (.what | contains("the scrub has found damage")))' blixard --json events
curl -fsS --unix-socket "$BLIXARD_SOCKET" http://node/metrics | grep '^blixard_scrub_damaged [1-9]'

step 'a new cluster restores it'
kill_node 1
eventually rm -rf n1 store
STORE_URL=$BUCKET/second add_host 2
start_node 2
BLIXARD_SOCKET="$WORK/n2/blixard.sock"
json_matches '.vms == 2 and .lost_secrets == []' blixard --json cluster restore

step 'the running VM boots with the writes from before the backup, and none from after it'
await_count db
booted_with db "$before" $((after + 1))
counter_lost_nothing db

step 'the suspended VM continues from its memory'
prints suspended field idle phase
blixard vm resume idle
await_count idle 2
prints "$idle_boot" last_boot idle
counter_lost_nothing idle

step 'the backup itself can still be restored'
blixard backup restore db --as earlier
await_count earlier
booted_with earlier "$before" $((after + 1))
counter_lost_nothing earlier
step passed
