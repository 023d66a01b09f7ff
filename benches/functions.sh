#!/usr/bin/env bash
# Measures functions on three nodes, from HTTP request to response through the ingress, with a new connection each time.
#
# Run as root, after `scripts/test wheels`: BIN=target/release bash benches/functions.sh [PART...]
#   cold, paused, warm   latency by the state of the instance; `cold` starts at zero, so it includes a grant through Raft
#   spare                like `cold`, but with the default of one spare QEMU process per node, which only `cold` turns off
#   network              like `spare`, alternating between each function and a copy of it on a network
#   memory               private memory of an instance after 50 requests
#   cache                the first start on each of the other nodes
#   zero                 blixardd's memory growth for FUNCTIONS copies of a function at zero; not run by default
# STARTS is the number of cold and of paused samples, and REQUESTS that of warm ones. Below 100 samples, p99 is the maximum.
# RUNTIMES selects among native, python and nix. CONTROL is a shell command to run at the end, in a temporary directory.
# shellcheck source=tests/e2e/scenarios/cluster.sh
. "$(dirname "$0")/../tests/e2e/scenarios/cluster.sh"
shopt -s inherit_errexit
export LC_ALL=C PIP_NO_INDEX=1 PIP_FIND_LINKS="$BIN/../wheels"
STARTS=${STARTS:-10} REQUESTS=${REQUESTS:-200} FUNCTIONS=${FUNCTIONS:-999}
read -ra runtimes <<<"${RUNTIMES:-native python nix}"
declare -A SOURCES=([native]=bootstrap [python]=app.py [nix]=handler.nix)

bench_cold() { measure_starts cold is_at_zero; }
bench_spare() { measure_starts cold is_at_zero; }

bench_network() {
    local plain=("${runtimes[@]}") runtimes=()
    blixard network create app >/dev/null
    for runtime in "${plain[@]}"; do
        deploy "$runtime-net" "${SOURCES[$runtime]}" --network app
        runtimes+=("$runtime" "$runtime-net")
    done
    reset_to_zero
    measure_starts cold is_at_zero
    for runtime in "${plain[@]}"; do blixard fn delete "$runtime-net" >/dev/null; done
}

bench_paused() {
    update_all --pause-after 1 --stop-after 1h
    for runtime in "${runtimes[@]}"; do request "$runtime" 1 5 >/dev/null; done
    measure_starts resumed all_functions '.usage.running == 0'
}

# measure_starts START CONDITION...: waits for the condition before each round.
measure_starts() {
    local round
    for ((round = 0; round < STARTS; round++)); do
        eventually "${@:2}"
        for runtime in "${runtimes[@]}"; do
            [[ ! $part =~ spare|network ]] || wait_for_spares
            request "$runtime" 1 1
        done
    done >samples
    report "$1"
}

bench_warm() {
    update_all --stop-after 1h
    for runtime in "${runtimes[@]}"; do request "$runtime" 1 $((REQUESTS + 5)) | tail -n "$REQUESTS"; done >samples
    report warm
}

# A lone instance's clean snapshot pages count as private in smaps, although clones share them. `Anonymous` omits them.
bench_memory() {
    update_all --stop-after 1h
    for runtime in "${runtimes[@]}"; do
        request "$runtime" 1 50 >/dev/null
        printf '%-7s %-10s %d MiB private\n' memory "$runtime" $(($(anonymous_kib "$(instances | tail -n1)") / 1024))
    done
}

bench_cache() {
    local node
    for node in 2 3; do
        prints '' find "n$node/functions/snapshots" -type f
        update_all --on "id=n$node"
        for runtime in "${runtimes[@]}"; do request "$runtime" "$node" 1; done
    done >samples
    report cold
}

# The first deploy is in the baseline, because it makes one-time allocations.
bench_zero() {
    local node before=() growth processes
    for node in 1 2 3; do before[node]=$(daemon_kib "$node"); done
    processes=$(node_processes)
    register_copies "${runtimes[0]}"
    blixard --json fn list | prints $((FUNCTIONS + ${#runtimes[@]})) jq length
    eventually is_at_zero
    eventually prints '' processes_except "$processes"
    echo "zero    $FUNCTIONS copies of one deployed version, registered through Raft without a build; no instance and no new process"
    for node in 1 2 3; do
        growth=$(($(daemon_kib "$node") - before[node]))
        echo "zero    n$node: blixardd grew by $growth KiB from ${before[node]} KiB, $((growth / FUNCTIONS)) KiB per function"
    done
}

# register_copies FUNCTION: proposes the commands of a deploy to n1, with n1's certificate. All copies share one snapshot.
register_copies() {
    blixard --json fn show "$1" >function.json
    blixard --json nodes >nodes.json
    jq -r '.certificate, .key' n1/identity.json >node.pem
    jq -r .cluster n1/identity.json >ca.pem
    python3 - "$FUNCTIONS" <<'END'
import http.client, json, ssl, sys, time
function = json.load(open("function.json"))
version = function["versions"][0]
node = next(it["id"] for it in json.load(open("nodes.json")) if it["name"] == "n1")
tls = ssl.create_default_context(cafile="ca.pem")
tls.check_hostname = False  # The certificate has the node's ID, not its address.
tls.load_cert_chain("node.pem")
peer = http.client.HTTPSConnection("192.0.2.1", 7443, context=tls, timeout=60)

def propose(**change):
    body = json.dumps({"at_ms": int(time.time() * 1000), "command": {"function": change}})
    peer.request("POST", "/cluster/propose", body, {"Content-Type": "application/json"})
    response = peer.getresponse()
    outcome = response.read().decode()
    if response.status != 200 or "Err" in json.loads(outcome):
        sys.exit(f"{body} failed: {outcome}")

for index in range(int(sys.argv[1])):
    name = f"idle-{index}"
    spec = json.loads(json.dumps(function["spec"]).replace(function["name"] + ".test", name + ".test"))
    propose(begin={"name": name, "id": version["id"], "node": node})
    propose(publish={"spec": spec | {"name": name}, "version": version, "percent": 100})
END
}

# request FUNCTION NODE COUNT: prints the function, the start and the seconds of each request.
request() {
    curl -fsS --fail-early -m 60 -H "Host: $1.test" -H 'Connection: close' -w " $1 %header{x-blixard-start} %{time_total}\n" \
        "http://192.0.2.$2/?[1-$3]" >responses
    prints "$3" grep -c '^Hello http ' responses
    cut -d' ' -f3- responses
}

# report START: prints nearest-rank percentiles of the samples that have this x-blixard-start header.
report() {
    for runtime in "${runtimes[@]}"; do
        grep "^$runtime " samples | sort -gk3 | awk -v part="$part" -v runtime="$runtime" -v start="$1" '
            function percentile(p) { return ms[int((n * p + 99) / 100)] }
            $2 == start { ms[++n] = $3 * 1000 }
            END {
                if (!n) exit 1
                printf "%-7s %-10s p50 %7.1f ms, p99 %7.1f ms, %d samples", part, runtime, percentile(50), percentile(99), n
                print n == NR ? "" : ", without " NR - n " that were not " start
            }' || fail "no start of $runtime was $1"
    done
}

deploy() { blixard fn deploy "$@" --snapshot after-init --http "$1.test" --max-instances 1 >deploy.log 2>&1 || fail "$(<deploy.log)"; }
update_all() { for runtime in "${runtimes[@]}"; do blixard fn update "$runtime" "$@" >/dev/null; done; }
all_functions() { blixard --json fn list | jq -e "all($1)"; }
is_at_zero() { all_functions '.grants == {}' && prints '' instances; }
# An instance maps its snapshot's memory, and a spare process does not. A pager's file shows as `/`.
instances() { { grep -lsE ' rw-p .* (/|/.*/memory)$' /proc/[0-9]*/maps || true; } | cut -d/ -f3 | sort -n; }
spare_count() { echo $(($(pgrep -c -r R,S,D qemu-system || true) - $(instances | wc -l))); }
anonymous_kib() { awk '/^Anonymous/ { print $2 }' "/proc/$1/smaps_rollup"; }
daemon_kib() { anonymous_kib "$(pgrep -f "blixardd --data $WORK/n$1 ")"; }
processes_except() { comm -23 <(node_processes | sort) <(sort <<<"$1"); }
node_processes() { printf 'n%s\n' 1 2 3 | xargs -n1 ip netns pids; }

reset_to_zero() {
    update_all --on id=n1 --pause-after 1h --stop-after 1
    eventually is_at_zero
    wait_for_spares
}

# The sleep lets a new process finish starting.
wait_for_spares() {
    eventually prints $((3 * spares)) spare_count
    sleep 0.5
}

# set_spares COUNT: restarts the daemons if the setting changes.
set_spares() {
    local node
    ((spares != $1)) || return 0
    spares=$1
    for node in 1 2 3; do
        sed -i "s/^\(functions.spare_processes =\).*/\1 $spares/" "n$node.toml"
        kill_daemon "$node"
        eventually start_node "$node"
    done
}

spares_for() { if [[ $1 == cold ]]; then echo 0; else echo 1; fi; }

write_handlers() {
    echo 'def handler(event, context): return {"statusCode": 200, "body": "Hello " + event["type"]}' >app.py
    echo '{ event, context }: { statusCode = 200; body = "Hello " + event.type; }' >handler.nix
    cc -O2 -static -o bootstrap -xc - <<'END'
#include <arpa/inet.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <strings.h>
#define API "/2018-06-01/runtime/invocation/"
static char id[128];

static void read_response(FILE *api) {
    char line[1024];
    int length = 0;
    do {
        if (!fgets(line, sizeof line, api)) exit(1);
        if (!strncasecmp(line, "Content-Length:", 15)) length = atoi(line + 15);
        sscanf(line, "Lambda-Runtime-Aws-Request-Id: %127s", id);
    } while (*line != '\r');
    while (length--) getc_unlocked(api);
}

int main(void) {
    const char *body = "{\"statusCode\":200,\"body\":\"Hello http\"}";
    char *host = strtok(getenv("AWS_LAMBDA_RUNTIME_API"), ":");
    struct sockaddr_in address = {AF_INET, htons(atoi(strtok(NULL, ":"))), {inet_addr(host)}};
    int fd = socket(AF_INET, SOCK_STREAM, 0);
    if (connect(fd, (struct sockaddr *)&address, sizeof address)) return 1;
    for (FILE *api = fdopen(fd, "r");;) {
        dprintf(fd, "GET " API "next HTTP/1.1\r\nHost: api\r\n\r\n");
        read_response(api);
        dprintf(fd, "POST " API "%s/response HTTP/1.1\r\nHost: api\r\nContent-Length: %zu\r\n\r\n%s", id, strlen(body), body);
        read_response(api);
    }
}
END
}

(($#)) || set -- cold spare network paused warm memory cache
for part; do
    declare -F "bench_$part" >/dev/null || fail "unknown part '$part'; choose cold, spare, network, paused, warm, memory, cache or zero"
done
[[ $* != zero ]] || runtimes=(native)
write_handlers
spares=$(spares_for "$1")
NODE_CONFIG="functions.spare_processes = $spares" start_cluster 3
for runtime in "${runtimes[@]}"; do
    step "deploying $runtime"
    deploy "$runtime" "${SOURCES[$runtime]:?choose native, python or nix}"
done
sync -f .
for part; do
    step "$part"
    set_spares "$(spares_for "$part")"
    reset_to_zero
    "bench_$part"
done
if [[ -n ${CONTROL:-} ]]; then
    step control
    reset_to_zero
    bash -c "$CONTROL"
fi
