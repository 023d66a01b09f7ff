# shellcheck shell=bash
# Faults for a three-node cluster, and guests that write records through them. Source it first, instead of cluster.sh.
# shellcheck source=tests/e2e/scenarios/cluster.sh
. "$(dirname "${BASH_SOURCE[0]}")/cluster.sh"
# On a busy host the default timeouts cause elections.
NODE_CONFIG='raft = { heartbeat_ms = 300, election_min_ms = 1500, election_max_ms = 3000 }'

# power_off N...: the links go first, so that no node sees another's connections close.
power_off() {
    local node
    for node; do ip link set "port$node" down; done
    for node; do kill_node "$node"; done
    for node; do eventually prints '' ip netns pids "n$node"; done
}

# power_on N...: starts the nodes together, because each waits for a quorum.
power_on() {
    local node pid pids=()
    for node; do
        ip link set "port$node" up
        start_node "$node" &
        pids+=($!)
    done
    for pid in "${pids[@]}"; do wait "$pid"; done
}

# own_disk DIRECTORY SIZE: mounts a new filesystem there.
own_disk() {
    local image="${1//\//-}.ext4"
    truncate -s "$2" "$image"
    mkfs.ext4 -q -m 0 "$image"
    mkdir -p "$1"
    mount -o loop "$image" "$1"
}

# fill DIRECTORY: uses all free space, until `rm DIRECTORY/filler*`.
fill() {
    fallocate -l "$(df -B1 --output=avail "$1" | tail -n 1)" "$1/filler" 2>/dev/null || true
    head -c 1G /dev/zero >"$1/filler2" 2>/dev/null || true
}

# ask N: sends later commands to node N.
ask() { BLIXARD_SOCKET="$WORK/n$1/blixard.sock"; }
# others N: prints the numbers of the other nodes.
others() { seq 3 | grep -vx "$1"; }
# home VM: prints the number of the VM's node, or fails if it has none.
home() { field "$1" node | grep -oP '^n\K[0-9]+$'; }
is_healthy() { json_matches 'all((.is_lost | not) and .conditions == {})' blixard --json nodes; }
boot_id() { guest "$1" 'cat /proc/sys/kernel/random/boot_id'; }
# write_records VM FIRST LAST: flushes each record.
write_records() { guest "$1" "for i in \$(seq $2 $3); do echo \$i >>/records; sync; done"; }
# has_records VM LAST
has_records() { prints "$(seq "$2")" guest "$1" 'cat /records'; }
# shows TEXT COMMAND...: the output must include the text, whatever the exit code.
shows() {
    local output
    output=$(trap - ERR && "${@:2}" 2>&1) || true
    [[ $output == *"$1"* ]] || fail "${*:2} printed '$output', which lacks '$1'"
}

# glidefs_of N ARGUMENT...
glidefs_of() {
    GLIDEFS_API="http://$(jq -r .address "n$1/guard.json")" GLIDEFS_API_TOKEN=$(jq -r .token "n$1/guard.json") on "$1" glidefs "${@:2}"
}

# is_group VM DISK...: exactly these disks form one GlideFS group on the VM's node.
is_group() {
    json_matches "any(.state == \"formed\" and (.members | map(.name) | sort) == (\"${*:2}\" | split(\" \") | sort))" \
        glidefs_of "$(home "$1")" group list --json
}

# write_unsynced VM FILE TEXT: the text stays in the guest's page cache until something syncs it.
write_unsynced() { guest "$1" "echo 0 >/proc/sys/vm/dirty_writeback_centisecs; rm -f $2; echo $3 >$2"; }
