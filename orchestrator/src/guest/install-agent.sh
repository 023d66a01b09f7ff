#!/bin/sh
# A cloud-init boothook that starts the guest agent from the NoCloud drive. cloud-init may run it several times per boot.
# Nothing is written to the guest's disk, so every boot runs the agent that the node supplies.
set -eu
PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin
AGENT=/run/blixard/blixard-guest
STARTED=/run/blixard/agent-started

[ ! -e "$STARTED" ] || exit 0
device="$(findfs LABEL=CIDATA 2>/dev/null)" || exit 0
seed="$(mktemp -d /run/blixard-seed.XXXXXX)"
trap 'umount "$seed"; rmdir "$seed"' EXIT
mount -t vfat -o ro "$device" "$seed"
[ -f "$seed/blixard-guest" ] || exit 0

# A separate tmpfs, because /run is often small and mounted noexec.
mkdir -p /run/blixard
grep -q " /run/blixard " /proc/mounts || mount -t tmpfs -o mode=755 blixard /run/blixard
cp "$seed/blixard-guest" "$AGENT"
chmod 755 "$AGENT"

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
