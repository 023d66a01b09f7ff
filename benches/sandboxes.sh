#!/usr/bin/env bash
# Measures sandboxes of the template `minimal` on three nodes, through the Python E2B SDK.
#
# Run as root, after `scripts/test wheels` and `scripts/test e2b`: BIN=target/release bash benches/sandboxes.sh [PART...]
#   start    create to first command, beside a Python function's cold start and a boot of the image `sandbox`; STARTS samples
#   burst    BURST concurrent creates, each with a command
#   paused   store requests in WINDOW seconds, without sandboxes and with PAUSED paused ones
# shellcheck source=tests/e2e/scenarios/faults.sh
. "$(dirname "$0")/../tests/e2e/scenarios/faults.sh"
shopt -s inherit_errexit
unset "${!E2B_@}"
export LC_ALL=C PIP_NO_INDEX=1 PIP_FIND_LINKS="$BIN/../wheels"
STARTS=${STARTS:-10} BURST=${BURST:-50} PAUSED=${PAUSED:-200} WINDOW=${WINDOW:-60}
NODE_CONFIG+=$'\napi.sandboxes = { listen = "0.0.0.0:3000" }'

# create COUNT CONCURRENCY kill|pause: prints the seconds to each sandbox's first command. Fails after any error.
create() {
    PYTHONPATH="$BIN/../e2b/python" /usr/bin/python3 - "$@" <<'END'
import sys, time
from concurrent.futures import ThreadPoolExecutor
from e2b import Sandbox
count, concurrency, ending = sys.argv[1:]

def start(_):
    began = time.monotonic()
    box = Sandbox.create("minimal", timeout=3600)
    box.commands.run("true")
    seconds = time.monotonic() - began
    if ending == "pause":
        box.pause()
    return box, seconds

Sandbox.list().next_items()  # Initializes the SDK's HTTP client.
with ThreadPoolExecutor(int(concurrency)) as pool:
    for box, seconds in list(pool.map(start, range(int(count)))):
        print(seconds)
        if ending == "kill":
            box.kill()
END
}

# report FILE
report() { jq -rs --arg name "$1" 'map(. * 1000 | round) | sort | "\($name): p50 \(.[length / 2 | floor]) ms, max \(max) ms, \(length) samples"' "$1"; }
median() { jq -s 'sort[length / 2 | floor]' "$1"; }

# The sleep lets the node replace its spare QEMU process.
wait_for_zero() {
    eventually json_matches 'all(.grants == {})' blixard --json fn list
    sleep 1
}

report_phases() {
    local node
    for node in 1 2 3; do curl -fsS --unix-socket "n$node/blixard.sock" 'http://localhost/v1/starts?limit=100'; done |
        jq -rs 'add | group_by(.kind)[] | .[0].kind as $kind | map(.phases_ms | to_entries[]) | group_by(.key) |
            "median phases of a \($kind), in ms: " + (map("\(.[0].key) \(map(.value) | sort[length / 2 | floor] | round)") | join(", "))'
}

time_boot() {
    local began=$EPOCHREALTIME
    blixard vm create "$1" --image sandbox --memory 512 >/dev/null
    eventually blixard vm exec "$1" -- bash -lc true
    jq -n "$EPOCHREALTIME - $began"
    blixard vm delete "$1" --purge >/dev/null
}

bench_start() {
    local round name
    echo 'def handler(event, context): return {"statusCode": 200}' >app.py
    blixard fn deploy python app.py --memory 512 --snapshot after-init --http python.test:8080 --pause-after 1h --stop-after 1 >&2
    for ((round = 0; round <= STARTS; round++)); do
        wait_for_zero
        curl -fsS -m 60 -o /dev/null -w '%{time_total}\n' -H 'Host: python.test' http://192.0.2.1:8080/ >>function
        wait_for_zero
        create 1 1 kill >>sandbox
        time_boot "boot-$round" >>boot
        # The first round fills the caches.
        ((round)) || rm function sandbox boot
    done
    for name in sandbox function boot; do report $name; done
    printf 'sandbox / function: %.2f (target: at most 1.5)\n' "$(jq -n "$(median sandbox) / $(median function)")"
    printf 'sandbox / boot: %.3f (target: at most 0.1)\n' "$(jq -n "$(median sandbox) / $(median boot)")"
    report_phases
    blixard fn delete python >&2
}

bench_burst() {
    create "$BURST" "$BURST" kill >burst
    echo "$(report burst), no error"
}

store_requests() {
    local node
    for node in 1 2 3; do
        on "$node" curl -fsS -H "Authorization: Bearer $(jq -r .token "n$node/guard.json")" "http://$(jq -r .address "n$node/guard.json")/metrics"
    done | awk '/^glidefs_store_requests_total/ { n += $2 } END { printf "%d", n }'
}

# count_requests SANDBOXES: the first sleep lets earlier uploads and deletions finish.
count_requests() {
    local before
    sleep 30
    before=$(store_requests)
    sleep "$WINDOW"
    echo "$1 paused sandboxes: $(($(store_requests) - before)) store requests in $WINDOW s, $(pgrep -c -r R,S,D qemu || true) QEMU processes, counting spares"
}

bench_paused() {
    count_requests 0
    create "$PAUSED" 4 pause >/dev/null
    count_requests "$PAUSED"
}

(($#)) || set -- start burst paused
for part; do declare -F "bench_$part" >/dev/null || fail "unknown part '$part'; choose start, burst or paused"; done
start_cluster 3
blixard cluster settings --memory-overcommit 300 --vcpus-per-cpu 50 >/dev/null
variables=$(blixard sandbox env --template minimal)
eval "$variables"
for part; do
    step "$part"
    "bench_$part"
done
