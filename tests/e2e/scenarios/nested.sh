#!/usr/bin/env bash
# Runs hypervisors.sh with these arguments under nested KVM, or the scenario that the argument `ksm` or `vfio` names.
# The image is built outside, where that takes seconds.
set -euo pipefail
repository="$(dirname "$0")/../../.." kernel="${BIN:?set BIN to the directory with the programs}/../guest-kernel"
BASE_IMAGE="$(mktemp -d)"
export BASE_IMAGE
trap 'rm -rf "$BASE_IMAGE"' EXIT
# In real time, a migration saturates the emulated CPU for longer than a lease lasts.
export NESTED_SLOWDOWN=${NESTED_SLOWDOWN:-3}
flavor=base scenario=hypervisors
[[ $* != ksm ]] || scenario=ksm
[[ $* != functions ]] || flavor=provided
if [[ $* == vfio ]]; then
    scenario=vfio flavor=provided
    for device in one two; do
        echo "device-$device" >"$BASE_IMAGE/$device"
        truncate -s 1M "$BASE_IMAGE/$device"
    done
    export NESTED_PCI_DISKS="$BASE_IMAGE/one $BASE_IMAGE/two"
fi
bash "$repository/manifest/src/image/base/build.sh" "$kernel/vmlinuz" "$kernel/modules" "$BIN/blixard-guest" "$BASE_IMAGE" "$flavor"
qemu-img convert -O qcow2 "$BASE_IMAGE/disk" "$BASE_IMAGE/disk.qcow2"
"$repository/scripts/nested-kvm" bash "$repository/tests/e2e/scenarios/$scenario.sh" "$@"
