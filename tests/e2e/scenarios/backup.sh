#!/usr/bin/env bash
# A backup to a second store, and a restore on a new cluster after the node and its store are lost.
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
