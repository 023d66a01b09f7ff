# shellcheck shell=bash
# Nodes that run the files of the container image, and the calls that an orchestrator would make. Source it first.
# shellcheck disable=SC2016,SC2034 # The guests expand these variables, and the scenarios use the others.
# shellcheck source=tests/e2e/scenarios/csi-nodes.sh
. "$(dirname "${BASH_SOURCE[0]}")/csi-nodes.sh"

MIB=$((1 << 20))
EXT4='{"mount": {"fs_type": "ext4"}, "access": {"mode": "SINGLE_NODE_WRITER"}}'
XFS=${EXT4/ext4/xfs}
BLOCK='{"block": {}, "access": {"mode": "SINGLE_NODE_WRITER"}}'
reader() { echo "${1/SINGLE_NODE_WRITER/MULTI_NODE_READER_ONLY}"; }

plugin() { csi "192.0.2.$1:7000" "${@:2}"; }
start_server() { node "$1" 'glidefs run -c /opt/n$N.toml >/dev/console 2>&1 & echo $! >/run/server.pid'; }
start_plugin() {
    node "$1" "GLIDEFS_API_TOKEN=$GLIDEFS_API_TOKEN"' glidefs-csi --endpoint /run/csi.sock --nbd /var/lib/glidefs/nbd.sock \
        --node-id 192.0.2.$N --api http://192.0.2.$N:'$PORT' >/dev/console 2>&1 & echo $! >/run/plugin.pid'
}
is_ready() { eventually json_matches .ready.value plugin "$1" Probe; }
# signal N SIGNAL NAME: returns once all threads have exited. A listing of /proc/PID/task can miss some while others exit.
signal() { node "$1" "pid=\$(cat /run/$3.pid); kill -$2 \$pid; while grep -qsE '^(State:.[^Z]|Threads:.([2-9]|1[0-9]))' /proc/\$pid/status; do sleep 0.1; done"; }
start() {
    eventually node "$1" true
    start_server "$1"
    start_plugin "$1"
    is_ready "$1"
}

# create NAME MIB CAPABILITY [FIELD]: the volume's ID is csi-NAME.
create() { controller CreateVolume '{"name": "'"$1"'", "capacity": {"required_bytes": '$(($2 * MIB))'}, "capabilities": ['"$3]${4:+, $4}}"; }
from_snapshot() { echo '"origin": {"snapshot": {"snapshot_id": "csisnap-'"$1"'"}}'; }
from_volume() { echo '"origin": {"volume": {"volume_id": "csi-'"$1"'"}}'; }
snapshot() { controller CreateSnapshot '{"source_volume_id": "csi-'"$1"'", "name": "'"$2"'"}'; }
delete() { controller DeleteVolume '{"volume_id": "csi-'"$1"'"}'; }
expand() { controller ControllerExpandVolume '{"volume_id": "csi-'"$1"'", "capacity": {"required_bytes": '$(($2 * MIB))'}}'; }
# These take N NAME [CAPABILITY [FIELD]]. The workload's path is /pods/NAME.
attach() { controller ControllerPublishVolume '{"volume_id": "csi-'"$2"'", "node_id": "192.0.2.'"$1"'", "capability": '"$3}" >"attached.$1.$2"; }
detach() { controller ControllerUnpublishVolume '{"volume_id": "csi-'"$2"'", "node_id": "192.0.2.'"$1"'"}'; }
stage() {
    local request='{"volume_id": "csi-'"$2"'", "staging_path": "/staging/'"$2"'", "capability": '"$3${4:+, $4}}"
    plugin "$1" NodeStageVolume "$(jq -s add - "attached.$1.$2" <<<"$request")"
}
unstage() { plugin "$1" NodeUnstageVolume '{"volume_id": "csi-'"$2"'", "path": "/staging/'"$2"'"}'; }
publish() {
    plugin "$1" NodePublishVolume '{"volume_id": "csi-'"$2"'", "staging_path": "/staging/'"$2"'", "target_path": "/pods/'"$2"'", "capability": '"$3${4:+, $4}}"
}
at_pod() { plugin "$2" "$1" '{"volume_id": "csi-'"$3"'", "path": "/pods/'"$3"'"}'; }
use() { attach "$@" && stage "$@" && publish "${@:1:3}"; }
leave() { at_pod NodeUnpublishVolume "$@" && unstage "$@" && detach "$@"; }
devices() { node "$1" 'ls /sys/block/nbd*/pid /run/glidefs-csi/* 2>/dev/null | wc -l'; }
api() { curl -fsS -H "Authorization: Bearer $GLIDEFS_API_TOKEN" "$GLIDEFS_API/api/exports/csi-$1"; }
has_mib() { json_matches "(.usage[0].total | tonumber) > $3 * $MIB and .condition.message == \"healthy\"" at_pod NodeGetVolumeStats "$1" "$2"; }

# start_nodes COUNT: also starts the controller.
start_nodes() {
    local number
    "$SOURCE/scripts/container-image" "$BIN" --root files
    add_program socat xfs_io debugfs nbd-client
    mkdir files/{pods,staging}
    for number in $(seq "$1"); do server_config "192.0.2.$number" /var/lib/glidefs >"files/opt/n$number.toml"; done
    echo 'socat TCP-LISTEN:7000,fork,backlog=64 UNIX-CONNECT:/run/csi.sock 2>/dev/null' >files/opt/socket.start
    for number in $(seq "$1"); do boot "$number"; done
    # shellcheck disable=SC2119 # It needs no further configuration.
    start_controller
    for number in $(seq "$1"); do start "$number"; done
}
