#!/usr/bin/env bash
# A deployment on two nodes follows its concurrent requests: up to `max`, down to one replica, to zero, and up again.
# The replicas run tests/e2e/fixtures/http-guest.c. applications.sh covers scaling by CPU, and updates.
# shellcheck source=tests/e2e/scenarios/cluster.sh
. "$(dirname "$0")/cluster.sh"
SCALE_DOWN_AFTER_S=6
holders=()

import_http_image() {
    gcc -m32 -march=i386 -Os -ffreestanding -fno-pic -fno-stack-protector -fno-asynchronous-unwind-tables -fno-toplevel-reorder \
        -nostdlib -static -s -Wl,-N,-Ttext=0x100000,--build-id=none,--no-warn-rwx-segments -o kernel "$SCENARIOS/../fixtures/http-guest.c"
    truncate -s 1M disk
    blixard image import http disk --kernel kernel
    blixard cluster settings --vcpus-per-cpu 100 >/dev/null
}

# has_replicas N: the deployment wants this many, they are ready, and it has no others.
has_replicas() { json_matches "[.replicas, .ready, (.vms | length)] == [$1, $1, $1]" blixard --json deployment show web; }

# get NODE: prints the identity of the replica that responded.
get() { curl -fsS -m 130 -w '\n' -H 'Host: web.test' "http://192.0.2.$1/"; }

# hold NODE...: opens one request on each, whose response never ends.
hold() {
    local node
    for node; do
        curl -fsSN -H 'Host: web.test' "http://192.0.2.$node/hold" >"held-${#holders[@]}" &
        eventually prints held cat "held-${#holders[@]}"
        holders+=($!)
    done
}

# count_responders: prints how many replicas respond to three requests in a row.
count_responders() { { get 1 && get 1 && get 1; } | sort -u | wc -l; }

start_cluster 2
import_http_image
cat >web.toml <<END
service = [{ name = "web", selector = { app = "web" }, port = 80 }]
ingress = [{ name = "web", host = "web.test", service = "web" }]
[[deployment]]
name = "web"
drain_s = 1
autoscale = { min = 0, max = 3, requests = 2, scale_down_after_s = $SCALE_DOWN_AFTER_S }
# The guest ignores the power button.
template = { image = "http", memory_mb = 32, stop_wait_s = 1, labels = { app = "web" }, health = { port = 80, path = "/" } }
END
blixard apply -f web.toml --no-wait
for node in 1 2; do eventually get "$node"; done

step 'the requests of both nodes add up'
hold 1 1 2
eventually has_replicas 2

step 'seven requests need four replicas, and get the maximum of three'
hold 1 1 2 2
eventually has_replicas 3
eventually prints 3 count_responders
has_replicas 3

step 'a removed replica finishes its requests'
# Each node spreads these over all replicas.
hold 1 1 1
sed -i 's/max = 3/max = 2/' web.toml
blixard apply -f web.toml --no-wait
eventually json_matches '.ready == 2' blixard --json deployment show web
sleep 6
for holder in "${holders[@]}"; do kill -0 "$holder"; done
json_matches '.vms | length == 3' blixard --json deployment show web

step 'less load removes replicas after the delay, and fails no request'
(until [[ -e idle ]]; do get 2; sleep 0.2; done >responders) &
client=$!
released=$SECONDS
kill "${holders[@]}"
eventually json_matches '.replicas < 2' blixard --json deployment show web
((SECONDS - released >= SCALE_DOWN_AFTER_S)) || fail "it scaled down after $((SECONDS - released)) s"
eventually has_replicas 1
touch idle
wait "$client"

step 'an idle deployment has no VM'
eventually has_replicas 0
eventually prints '[]' blixard --json vm list

step 'a request waits for a new replica'
woken=$(get 1)
[[ $woken =~ ^[a-z]{8}$ ]]
lacks "$woken" cat responders
step passed
