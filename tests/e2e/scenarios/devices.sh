#!/usr/bin/env bash
# A new VM has a network queue for each vCPU, an I/O thread and a generation ID, and keeps them when it moves or resumes.
# shellcheck source=tests/e2e/scenarios/cluster.sh
. "$(dirname "$0")/cluster.sh"

arguments() { pgrep -af 'guest=queues ' | tail -n 1; }
generation_id() { arguments | grep -oP 'vmgenid,guid=\S+'; }
has_its_devices() {
    prints 2 guest queues 'ls -d /sys/class/net/eth0/queues/rx-* | wc -l'
    guest queues 'ls -d /sys/bus/acpi/devices/QEMUVGID:*; echo data >/file; sync' >/dev/null
    eventually guest queues 'ping -c 1 -W 1 10.51.0.1'
    arguments | grep -q 'virtio-blk-pci,\S*iothread='
}

start_shared_cluster
blixard network create queues --subnet 10.51.0.0/24
blixard vm create queues --image base --cpus 2 --memory 128 --network queues
eventually guest queues true
has_its_devices
booted=$(generation_id)

step 'a live migration keeps the generation ID'
blixard vm migrate queues
has_its_devices
prints "$booted" generation_id

step 'a resume changes it'
blixard vm suspend queues
blixard vm resume queues
has_its_devices
differs "$booted" generation_id
