#!/usr/bin/env bash
# Counts the store requests that a start waits for, one after another, until its first command has run.
# Also tries a spare sandbox with faults. Needs `scripts/test e2b`. STEPS selects among the checks.
# shellcheck source=tests/e2e/scenarios/faults.sh
. "$(dirname "$0")/faults.sh"
unset "${!E2B_@}"
export PIP_NO_INDEX=1 PIP_FIND_LINKS="$BIN/../wheels"
# With four spares, one create starts no refill.
NODE_CONFIG+=$'\napi.sandboxes = { listen = "0.0.0.0:3000", spares = 4 }'

sdk() { PYTHONPATH="$BIN/../e2b/python" timeout 120 /usr/bin/python3 "$SCENARIOS/sandboxes.py" "$@"; }
# spares N: prints how many hypervisors on node N belong to no VM.
spares() { comm -23 <(find "n$1/vms" -mindepth 2 -name pid -printf '%P\n' | cut -d. -f1 | sort) <(blixard --json vm list | jq -r '.[].name' | sort) | wc -l; }
# Prints the volumes of sandboxes that no VM has.
spare_volumes() {
    glidefs_of "$1" export list --all --json | jq -r '.[] | select(.role != "deleted").name | select(test("^s[0-9a-f]{24}"))' |
        { grep -vFf <(blixard --json vm list | jq -r '.[].name') || true; }
}
# No start waits for the backup of the cluster state, or for a node's checks of the store.
TRACED='!/cluster.!/probe.'
# Background tasks read the boot object and the hot set of each volume that is opened. A warm start does not wait for them.
PREFETCH='!/boot/!/hint/'
# Prints a filter that leaves out the existing sandboxes and spares, which record their boot objects in the background.
other_sandboxes() { glidefs_of 1 export list --all --json | jq -j '.[].name | select(test("^s[0-9a-f]{24}$")) | "!" + .'; }
is_quiet() { json_matches '.requests == 0' s3_trace "$TRACED" sleep 3; }
last_start() { curl -fsS --unix-socket "$BLIXARD_SOCKET" 'http://localhost/v1/starts?limit=1' | jq -c '.[] | {kind, phases_ms}' >&2; }

# without_store COMMAND...: the command must succeed while no store request is answered.
without_store() {
    eventually is_quiet
    # shellcheck disable=SC2119
    cut_store
    "$@"
    restore_store
    last_start
}

# waits_for TITLE COUNT COMMAND...: the command's longest chain of store requests must not exceed the count.
waits_for() {
    local trace
    eventually is_quiet
    trace=$(s3_trace "$TRACED$(other_sandboxes)" "${@:3}")
    jq -r --arg title "$1" '"\($title): \(.longest_chain | length) dependent of \(.requests) requests"' <<<"$trace" >&2
    last_start
    json_matches ".longest_chain | length <= $2" echo "$trace"
}

setup() {
    local variables
    start_cluster 1
    blixard cluster settings --memory-overcommit 300 --vcpus-per-cpu 50 >/dev/null
    variables=$(blixard sandbox env --template minimal)
    eval "$variables"
}

check_sandbox() {
    sdk first_command minimal
    eventually prints 4 spares 1
    without_store sdk first_command minimal keep
    prints 3 spares 1
    shows 'blixard_sandbox_spare_requests_total{result="hit"} 1' metrics
    shows 'blixard_start_phase_seconds_count{kind="sandbox",phase="guest"} 2' metrics
    TRACED+=$PREFETCH waits_for 'a sandbox without a spare' 10 sdk first_command minimal keep with-key
    kill_sandboxes
}

metrics() { curl -fsS --unix-socket "$BLIXARD_SOCKET" http://localhost/metrics; }
kill_sandboxes() { blixard --json vm list | jq -r '.[].name | select(startswith("s"))' | xargs -rn 1 blixard vm delete --purge; }

check_function() {
    echo 'def handler(event, context): return "ok"' >app.py
    blixard fn deploy python app.py --snapshot after-init --pause-after 1h --stop-after 1
    prints '"ok"' blixard fn invoke python
    eventually json_matches 'any(.name == "working-set")' glidefs_of 1 snapshot list "$(function_volume)" --json
    eventually json_matches 'all(.grants == {})' blixard --json fn list
    without_store timeout 60 blixard fn invoke python
    json_matches 'any(.name == "start-set")' glidefs_of 1 snapshot list "$(function_volume)" --json
    blixard fn delete python
}

function_volume() { glidefs_of 1 export list --all --json | jq -r '.[].name | select(test("^function.*memory$"))'; }
respond() { blixard vm resume "$1" && guest "$1" true; }

check_resume() {
    local round
    blixard vm create idle --image base --memory 256
    eventually guest idle true
    # Readers release their pins a minute after their last use, which must not fall into a trace.
    eventually prints '' find store/nbd -regextype egrep -regex '.*(/function\.[^/]*|\.kernel|\.initrd)/pins/[^.].*'
    for round in first second; do
        blixard vm suspend idle
        TRACED+=$PREFETCH waits_for "a $round resume on the same node" 3 respond idle
    done
    blixard vm delete idle --purge
}

check_empty_node() {
    local data=${DATA_MB:-256}
    blixard vm create full --image base --memory 2G
    eventually guest full true
    guest full "mkdir -p /m; mount -t tmpfs -o size=90% t /m; dd if=/dev/urandom of=/m/data bs=1M count=$data; head -c 8000000 /m/data | md5sum >/m/sum"
    blixard vm suspend full
    join_node 2
    blixard cluster drain n1
    # With jitter, the trace finds a chain through the fastest of the concurrent requests. Without, they form rounds.
    s3_set cloud=0
    s3_set delay_ms=100
    waits_for 'a first resume on an empty node' 25 respond full
    s3_set delay_ms=0
    s3_set cloud=1
    prints n2 field full node
    guest full 'head -c 8000000 /m/data | md5sum | cmp - /m/sum'
    blixard vm delete full --purge

    step 'a draining node keeps no spares'
    eventually prints 0 spares 1
    eventually prints '' spare_volumes 1
    sdk first_command minimal
    blixard cluster drain n1 --undo
    blixard cluster drain n2
    eventually prints '' spare_volumes 2
}

check_crash() {
    local box node
    box=$(sdk create '{"template": "minimal"}') node=$(home "$box")
    eventually prints 4 spares "$node"
    kill_daemon "$node"
    eventually start_node "$node"
    eventually prints 0 spares "$node"
    eventually prints '' spare_volumes "$node"
    guest "$box" true
    kill_sandboxes
}

# Must be last.
check_failover() {
    local node box paused survivor
    for node in 2 3; do
        [[ -d n$node ]] || join_node $node
        blixard cluster drain "n$node"
    done
    sdk first_command minimal
    eventually prints 4 spares 1
    paused=$(sdk create '{"template": "minimal"}')
    sdk call "$paused" pause
    for node in 2 3; do blixard cluster drain "n$node" --undo; done
    box=$(sdk create '{"template": "minimal"}') node=$(home "$box") survivor=$((node % 3 + 1))
    prints 'it has a spare of the template' field "$box" placement_reason
    power_off "$node"
    ask $survivor
    eventually prints "$box" guest "$box" hostname
    prints "$paused" guest "$(blixard vm resume "$paused" >&2 && echo "$paused")" hostname
    eventually prints '' spare_volumes $survivor
}

setup
run_steps sandbox function resume empty_node crash failover
