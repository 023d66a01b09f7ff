#!/bin/sh
# A cloud-init boothook that mounts shares and volumes, and starts the guest agent from the NoCloud drive. It may run several times per boot.
# Only mount points are written to the guest's disk, so every boot runs the agent that the node supplies.
set -eu
PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin
AGENT=/run/blixard/blixard-guest
STARTED=/run/blixard/agent-started

[ ! -e "$STARTED" ] || exit 0
device="$(findfs LABEL=CIDATA 2>/dev/null)" || exit 0
seed="$(mktemp -d /run/blixard-seed.XXXXXX)"
trap 'umount "$seed"; rmdir "$seed"' EXIT
mount -t vfat -o ro "$device" "$seed"

# Each line is `TAG ro|rw TARGET`. The agent starts even after a failure, so that the user can install the virtiofs module.
if [ -f "$seed/shares" ]; then
    while IFS= read -r line || [ "$line" ]; do
        tag=${line%% *} mode=${line#* } target=${line#* * }
        grep -q "^$tag [^ ]* virtiofs " /proc/mounts && continue
        mkdir -p "$target" && mount -t virtiofs -o "${mode%% *}" "$tag" "$target" && continue
        echo "blixard: cannot mount the share at $target; the guest kernel needs virtiofs" | tee /dev/console >&2 || true
    done <"$seed/shares"
fi

[ -f "$seed/blixard-guest" ] || exit 0
# The agent listens on vsock and on the virtio port, and needs only one of them.
modprobe -q vmw_vsock_virtio_transport || true

# A separate tmpfs, because /run is often small and mounted noexec.
mkdir -p /run/blixard
grep -q " /run/blixard " /proc/mounts || mount -t tmpfs -o mode=755 blixard /run/blixard
cp "$seed/blixard-guest" "$AGENT"
chmod 755 "$AGENT"
if [ -f "$seed/mounts.json" ]; then
    cp "$seed/mounts.json" /run/blixard
    "$AGENT" mount 2>&1 | tee /dev/console >&2 || true
fi

if [ -d /run/systemd/system ]; then
    # Default dependencies would delay the agent until cloud-init's network stage ends.
    # KillMode and OOMPolicy let the agent and the commands that it started survive each other.
    cat >/run/systemd/system/blixard-guest.service <<END
[Unit]
Description=Blixard guest agent
DefaultDependencies=no
Conflicts=shutdown.target
Before=shutdown.target
StartLimitIntervalSec=0

[Service]
ExecStart=$AGENT
Restart=always
RestartSec=1
KillMode=process
OOMPolicy=continue
IgnoreSIGPIPE=no
END
    systemctl start --no-block blixard-guest.service
else
    # The second setsid forks. With `&`, the agent and its commands would ignore SIGINT.
    setsid setsid sh -c "while :; do $AGENT; sleep 1; done" </dev/null >/dev/console 2>&1
fi
: >"$STARTED"
