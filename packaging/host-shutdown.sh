#!/bin/sh
# Drains a node when its host shuts down. blixardd.service runs the steps, which do nothing when only the daemon stops.
#
#   host-shutdown drain CONFIG     before blixardd stops: migrates the VMs, and shuts down those that remain
#   host-shutdown publish CONFIG   after it has stopped: stops the node's GlideFS while the network is still up
#   host-shutdown undo CONFIG      after it has started: cancels that drain
set -eu
# Together less than the unit's TimeoutStopSec.
MIGRATE_WAIT_MAX=300
STOP_WAIT_MAX=180
REQUEST_WAIT_MAX=15

# cli SECONDS ARGUMENT...
cli() {
    limit=$1
    shift
    timeout "$limit" blixard --socket "$DATA/blixard.sock" "$@"
}

# nodes FILTER: fails if the result is false or missing.
nodes() {
    list=$(cli "$REQUEST_WAIT_MAX" --json nodes) || return
    # jq 1.6 would round the 64-bit IDs.
    printf %s "$list" | sed -E 's/("id": ?)([0-9]+)/\1"\2"/g' | jq -er "$1"
}

drain() {
    node=$(nodes '.[] | select(.is_asked).id')
    node=$(printf %016x "$node")
    # An operator's own drain must outlast the reboot.
    if nodes 'any(.is_asked and (.is_draining | not))' >/dev/null; then echo "$node" >"$MARKER" && sync "$MARKER" "$DATA"; fi
    nodes 'any(.is_asked or .is_lost or .is_draining | not)' >/dev/null || MIGRATE_WAIT_MAX=$REQUEST_WAIT_MAX
    if cli "$MIGRATE_WAIT_MAX" cluster drain "$node"; then return; fi
    nodes 'any(.is_asked and .is_draining and (.stale | not))' >/dev/null

    # On a draining node, a restart shuts the guest down and boots it wherever there is room, or here after the undo.
    deadline=$(($(date +%s) + STOP_WAIT_MAX))
    for instance in $(cli "$REQUEST_WAIT_MAX" --json vm list | jq -r '.[] | select(.wanted == "running") | "\(.name).\(.generation)"'); do
        if [ -d "$DATA/vms/$instance" ] || [ -d "$DATA/runners/$instance" ]; then
            cli "$REQUEST_WAIT_MAX" vm restart --no-wait "${instance%.*}" || true
        fi
    done
    while [ "$(date +%s)" -lt "$deadline" ] && nodes 'any(.is_asked and .vms > 0 and (.stale | not))' >/dev/null; do sleep 1; done
}

# The unit's TimeoutStopSec limits the wait. Unpublished writes then stay in the cache.
publish() {
    # A VM that remains would hang without its disks, and delay the shutdown. Its command line names its PID file.
    for file in "$DATA"/vms/*/pid "$DATA"/runners/*/pid; do
        if pid=$(cat "$file" 2>/dev/null) && arguments "/proc/$pid" | grep -qxF "$file"; then kill -KILL "$pid" || true; fi
    done
    for process in /proc/[0-9]*; do
        is_glidefs "$process" || continue
        kill "${process#/proc/}"
        while is_glidefs "$process"; do sleep 0.2; done
    done
}

arguments() { tr '\0' '\n' 2>/dev/null <"$1/cmdline" | sed 1d; }
is_glidefs() { [ "$(arguments "$1")" = "$(printf 'run\n-c\n%s' "$DATA/glidefs.toml")" ]; }

# Retries for as long as this daemon runs, because the cluster may have no quorum yet.
undo() {
    while [ -e "$MARKER" ] && kill -0 "$MAINPID"; do
        if cli "$REQUEST_WAIT_MAX" cluster drain --undo "$(cat "$MARKER")" 2>/dev/null; then rm "$MARKER"; else sleep 1; fi
    done
}

DATA=$(sed -nE "s/^\s*\"?data_dir\"?\s*=\s*(\"([^\"]*)\"|'([^']*)').*/\2\3/p" "${2:?usage: host-shutdown drain|publish|undo CONFIG}")
DATA=$(realpath -m "${DATA:-blixard-data}")
MARKER=$DATA/drained-for-shutdown
case $1:$(systemctl is-system-running) in
drain:stopping) drain ;;
publish:stopping) publish ;;
undo:*) undo & ;;
esac
