#!/usr/bin/env bash
# The storage class `durable`: a flush waits for the store, so a VM loses no flushed write with its node and its cache.
# shellcheck source=tests/e2e/scenarios/faults.sh
. "$(dirname "$0")/faults.sh"
# shellcheck source=tests/e2e/scenarios/counter.sh
. "$SCENARIOS/counter.sh"
start_cluster 3
import_counter_image
create_counter db --storage-class durable --failover lossless

step 'volumes and VMs take the class, and leave it'
blixard volume create data --size 16M --class durable
blixard volume create copy --size 16M --from data
json_matches 'length == 4 and all(.class == "replicated" and .pool == "store")' blixard --json volume list
blixard volume move copy --class glidefs
refuses 'takes no pool' blixard volume create other --class durable --pool fast
refuses 'Ceph' blixard volume create other --class replicated
blixard vm create other --image counter --memory 32 --storage-class durable --no-wait
blixard vm update other --storage-class glidefs --restart
json_matches 'tostring | contains("storage_pool") | not' blixard --json vm show other
blixard vm delete other --purge

node=$(home db) booted=$(last_boot db)
ask "$(others "$node" | head -n 1)"
# Only the iteration whose flushes reached the store before the cut can still be reported. A slow host cannot fail this check.
stalls_without_store() {
    local before
    cut_store "$node"
    before=$(last_count db)
    sleep 4
    (($(last_count db) <= before + 1)) || fail "flushes were acknowledged without the store: from $before to $(last_count db)"
}

step 'a flush waits through a store outage, without an error'
stalls_without_store
restore_store
await_count db 2
prints "$booted" last_boot db

step 'the node and its cache are destroyed during a flush, and the lossless policy allows a failover'
stalls_without_store
power_off "$node"
flushed=$(last_count db)
rm -r "n$node/cache"
restore_store
await_reboot db "$booted"
differs "$node" home db
booted_with db "$flushed"
counter_lost_nothing db
step passed
