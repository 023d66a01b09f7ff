#!/usr/bin/env bash
# A power cut during a checkpoint leaves the earlier one restorable, and the old node can save the VM's memory again.
# shellcheck source=tests/e2e/scenarios/faults.sh
. "$(dirname "$0")/faults.sh"

start_cluster 3
step 'another node has purged the memory volume that an interrupted checkpoint left open'
blixard vm create web --image base --memory 128
node=$(home web)
other=$(others "$node" | head -n 1)
glidefs_of "$node" export create web.memory 1
glidefs_of "$other" export promote web.memory --force --expected-epoch 1
glidefs_of "$other" export delete web.memory --purge
blixard vm snapshot create web v1 --with-memory
blixard vm delete web --purge

blixard vm create db --image base --memory 192
eventually guest db 'head -c 16000000 /dev/urandom >/run/data; md5sum /run/data >/run/sum'
blixard vm snapshot create db v1 --with-memory
node=$(home db)
ask "$(others "$node" | head -n 1)"

step 'the node fails with unpublished memory'
s3_set delay_ms=1500
on "$node" blixard vm snapshot create db v2 --with-memory &>/dev/null &
eventually json_matches 'any(.name == "db.memory" and .dirty_bytes > 1000000)' glidefs_of "$node" export list --json
power_off "$node"
s3_set delay_ms=0
eventually differs "$node" home db
eventually guest db true
blixard vm stop db --now
blixard vm snapshot restore db v1
guest db 'md5sum -c /run/sum'

step 'the old node takes another checkpoint'
power_on "$node"
eventually blixard vm migrate db --to "n$node" --downtime-max 60000
blixard vm snapshot create db v3 --with-memory
blixard vm fork db copy --snapshot v3 --with-memory
eventually guest copy 'md5sum -c /run/sum'
step passed
