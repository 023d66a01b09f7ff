#!/usr/bin/env bash
# A cloud image keeps its network when its MAC address changes. Needs the image from scripts/debian-image.
# shellcheck source=tests/e2e/scenarios/cluster.sh
. "$(dirname "$0")/cluster.sh"
PATIENCE=${PATIENCE:-400}
start_cluster 1
blixard image import debian "$BIN/../debian-image/debian.qcow2" --firmware uefi

boot_on() {
    printf 'network = [{ name = "a" }, { name = "b" }]\nvm = [{ name = "db", image = "debian", memory_mb = 768, network = "%s" }]\n' "$1" >db.toml
    blixard apply -f db.toml --restart
}

# Also waits until cloud-init has written all of its files.
has_address() {
    # Wait inside the guest, because frequent commands would slow its emulated boot.
    eventually guest db "timeout $PATIENCE sh -c 'until [ -e /run/cloud-init/result.json ]; do sleep 5; done'; sync"
    PATIENCE=30 eventually guest db "ip address | grep -F 'inet $(field db address)/'"
}

step 'the first boot'
boot_on a
has_address

step 'another network'
boot_on b
has_address

step 'another address, under the same instance ID'
address=$(field db address)
blixard vm delete db
blixard vm create other --network b --disk other:0.01 --memory 32
blixard trash restore db
differs "$address" field db address
has_address
