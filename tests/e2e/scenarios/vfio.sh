#!/usr/bin/env bash
# A VM and a function instance each get a PCI device of their node. The devices are emulated disks behind an emulated
# IOMMU, so this scenario runs only as `nested.sh vfio`. Reading one takes DMA and an interrupt.
# shellcheck disable=SC2016 # The guests expand these variables.
# shellcheck source=tests/e2e/scenarios/cluster.sh
. "$(dirname "$0")/cluster.sh"
grep -q lowerdir=/host /proc/mounts || fail 'run `nested.sh vfio` instead'
PATIENCE=300
READ_DEVICE='disk=$(grep -l passthrough /sys/block/vd*/serial | cut -d/ -f4); head -c 10 /dev/$disk'

mapfile -t addresses < <(grep -l passthrough /sys/block/vd*/serial | xargs realpath | grep -oP '[^/]+(?=/virtio)')
bind() {
    echo vfio-pci >"/sys/bus/pci/devices/$1/driver_override"
    echo "$1" >"/sys/bus/pci/devices/$1/driver/unbind"
    echo "$1" >/sys/bus/pci/drivers_probe
}
modprobe vfio-pci
bind "${addresses[0]}"

NODE_CONFIG="raft = { heartbeat_ms = 500, election_min_ms = 3000, election_max_ms = 5000 }
functions.spare_processes = 0
devices.gpu = [\"${addresses[0]}\", \"${addresses[1]#0000:}\"]"
STORE_URL=file://$WORK/store add_host 1
sed -i 's/"tcg"/"kvm"/' n1.toml
start_node 1
blixard image import runtime-provided "$BASE_IMAGE/disk.qcow2" --kernel "$BASE_IMAGE/kernel" --initrd "$BASE_IMAGE/initrd" \
    --command-line 'quiet mitigations=off cryptomgr.notests norandmaps init_on_alloc=0'
create() { blixard vm create "$1" --image runtime-provided --memory 192 "${@:2}"; }

step 'only devices that are bound to vfio-pci count'
grep -q "${addresses[1]} (gpu): it is not bound to vfio-pci" n1/blixardd.log
refuses 'it has 1 of the 2 `gpu` devices' create big --device gpu=2
bind "${addresses[1]}"

step 'a VM reads its device'
create first --device gpu
eventually guest first true
prints device-one guest first "$READ_DEVICE"
refuses 'a VM with PCI devices cannot suspend' blixard vm suspend first
refuses 'a VM with PCI devices cannot migrate live' blixard vm migrate first
refuses 'a VM with PCI devices' blixard vm snapshot create first saved --with-memory

step 'after a restart of the daemon, a function instance boots with the other device'
kill_daemon 1
start_node 1
install /dev/stdin bootstrap <<END
#!/bin/sh
set -eu
content=\$($READ_DEVICE)
api="http://\$AWS_LAMBDA_RUNTIME_API/2018-06-01/runtime/invocation"
while curl -fsS -o /tmp/event -D /tmp/headers "\$api/next"; do
    id=\$(grep -Fi Lambda-Runtime-Aws-Request-Id /tmp/headers | tr -d '[:space:]' | cut -d: -f2)
    curl -sS "\$api/\$id/response" -d "\\"\$content \$GREETING\\""
done
END
blixard fn deploy reader bootstrap --memory 192 --timeout 120 --device gpu -e GREETING=hello
prints '"device-two hello"' blixard fn invoke reader

step 'a VM waits for a free device'
create second --device gpu --no-wait
eventually bash -c 'blixard plan second | grep -q "0 of its .gpu. devices are free"'
blixard fn delete reader
eventually guest second true
prints device-two guest second "$READ_DEVICE"
step passed
