# shellcheck shell=bash
# A test cluster for the scenarios in this directory. Source it first: the scenario then restarts in new network, mount
# and PID namespaces, so it cannot reach the host's network, and none of its processes or links outlive it.
#
# Run a scenario as root: BIN=target/debug bash tests/e2e/scenarios/NAME.sh
# Node N has its own network namespace and the address 192.0.2.N. The scenario itself is at 192.0.2.254.
set -Eeuo pipefail
if [[ ! -v SHARED_CLUSTER && (-z ${WORK:-} || $$ -ne 1) ]]; then
    WORK="$(mktemp -d)"
    # The tests kill only the process that they started.
    WORK="$WORK" exec unshare --net --mount --pid --fork --kill-child --mount-proc bash "$0" "$@"
fi
BIN="$(realpath "${BIN:?set BIN to the directory with the programs}")"
SCENARIOS="$(realpath "$(dirname "${BASH_SOURCE[0]}")")"
SOURCE="$(realpath "$SCENARIOS/../../..")"
export SCENARIOS SOURCE PATH="$BIN:$PATH:/usr/sbin:/sbin" BLIXARD_SOCKET="$WORK/n1/blixard.sock" AWS_EC2_METADATA_DISABLED=true
unset http_proxy https_proxy all_proxy HTTP_PROXY HTTPS_PROXY ALL_PROXY
cd "$WORK"
exec </dev/null
# shellcheck source=tests/e2e/scenarios/logs.sh
. "$SCENARIOS/logs.sh"
# shellcheck source=tests/e2e/scenarios/s3.sh
. "$SCENARIOS/s3.sh"

finish() {
    local status=$? pid
    trap - ERR
    set +e
    ((status == 0)) || tail -n 15 n*/blixardd.log n*/logs/*.log >&2 2>/dev/null
    check_no_panic || status=1
    ((status == 0)) || keep_logs
    # This PID namespace holds only the scenario's own processes.
    for pid in /proc/[0-9]*; do [[ $pid == /proc/1 ]] || kill -KILL "${pid#/proc/}"; done 2>/dev/null
    wait 2>/dev/null
    findmnt -ln -o TARGET | grep -F "$WORK/" | sort -r | xargs -r umount -l
    rm -rf "$WORK"
    exit "$status"
}
trap 'echo "FAILED at ${BASH_SOURCE[0]##*/}:$LINENO: $BASH_COMMAND" >&2' ERR

# Under shared.sh, the namespaces and the cluster exist already, and outlive this scenario.
if [[ ! -v SHARED_CLUSTER ]]; then
    trap finish EXIT
    trap 'exit 130' INT
    trap 'exit 143' TERM
    # After SIGKILL, the logs stay there.
    echo "Working in $WORK" >&2
    mount -t tmpfs tmpfs /run
    # A run by hand must not create cgroups on the host. scripts/test-sandbox provides private ones.
    [[ -v TEST_SANDBOX ]] || mount -t tmpfs -o ro tmpfs /sys/fs/cgroup
    ip link set lo up
    ip link add lan type bridge
    ip address add 192.0.2.254/24 dev lan
    ip link set lan up
fi

step() { printf '== %s (%d s)\n' "$*" "$SECONDS" >&2; }

fail() {
    echo "FAILED at line ${BASH_LINENO[-2]}: $*" >&2
    exit 1
}

# on N COMMAND...: runs a command on node N.
on() { BLIXARD_SOCKET="$WORK/n$1/blixard.sock" ip netns exec "n$1" "${@:2}"; }

# add_host N: creates the namespace and configuration of node N. Like a large host, it has several shards: two, or $SHARDS.
add_host() {
    [[ -v STORE_URL ]] || start_s3
    ip netns add "n$1"
    ip link add "port$1" master lan up type veth peer name eth0 netns "n$1"
    printf 'link set lo up\nlink set eth0 up\naddress add 192.0.2.%s/24 dev eth0\n' "$1" | ip -n "n$1" -batch -
    cat >"n$1.toml" <<END
name = "n$1"
data_dir = "$WORK/n$1"
listen = "192.0.2.$1:7443"
labels = { id = "n$1", "example.com/zone" = "A" }
glidefs.store = "$STORE_URL"
cache.shards = ${SHARDS:-2}
qemu.accelerator = "tcg"
network.dns_servers = ["192.0.2.254"]
${NODE_CONFIG:-}
END
}

# start_node N: starts the first node, or starts any node again.
start_node() { on "$1" blixard cluster init -c "n$1.toml" >/dev/null; }

# join_node N: adds a new node.
join_node() {
    add_host "$1"
    blixard cluster invite >invitation
    on "$1" blixard cluster join invitation -c "n$1.toml" >/dev/null
}

start_cluster() {
    local node
    add_host 1
    start_node 1
    for ((node = 2; node <= $1; node++)); do join_node "$node"; done
}

# Two nodes with the settings of every scenario that shared.sh runs.
start_shared_cluster() {
    [[ ! -v SHARED_CLUSTER ]] || return 0
    # The daemons inherit this score, and guests must not. A container may forbid a negative one.
    echo 100 >/proc/self/oom_score_adj
    NODE_CONFIG='network.trusted_proxies = ["192.0.2.254/32"]
functions = { lambda_listen = "0.0.0.0:9001", lambda_access_key = "scenario" }' start_cluster 2
}

# kill_node N: kills every process of node N, like a power cut.
# It needs the shell's own `kill`, because the build directory has a test program of that name.
kill_node() {
    local pids
    mapfile -t pids < <(ip netns pids "n$1")
    kill -KILL "${pids[@]}"
    # The scenario may delete the node's logs next.
    check_no_panic || exit
}

# kill_daemon N: kills only the blixardd of node N.
kill_daemon() { kill -KILL "$(pgrep -f "blixardd --data $WORK/n$1 ")"; }

# field VM NAME: prints a field of a VM's status.
field() { blixard --json vm show "$1" | jq -r ".$2"; }

# Imports the image `halt`: a boot sector that stops the timer and halts. With `--memory 32`, a VM of it takes about 30 MiB
# and no CPU, so that a node runs hundreds. It has no guest agent, and ignores a request to shut down.
import_halt_image() {
    # cli; mov al, 0x30; out 0x43, al; out 0x40, al; out 0x40, al; hlt; jmp to the hlt
    printf '\xfa\xb0\x30\xe6\x43\xe6\x40\xe6\x40\xf4\xeb\xfd' >halt.raw
    truncate -s 510 halt.raw
    printf '\x55\xaa' >>halt.raw
    truncate -s 1M halt.raw
    blixard image import halt halt.raw
    blixard cluster settings --vcpus-per-cpu 100 >/dev/null
}

# guest VM SCRIPT: runs a shell script in a VM.
guest() { blixard vm exec "$1" -- sh -ec "$2"; }

# prints TEXT COMMAND...: the command must succeed and print exactly this.
prints() {
    local output
    output="$("${@:2}")" || fail "${*:2} failed: $output"
    [[ $output == "$1" ]] || fail "${*:2} printed '$output' instead of '$1'"
}

# refuses TEXT COMMAND...: the command must fail, with this text in its output.
refuses() {
    local output
    [[ -n $1 ]] || fail "name the failure that you expect of ${*:2}"
    if output="$(trap - ERR && "${@:2}" 2>&1)"; then fail "${*:2} succeeded: $output"; fi
    [[ $output == *"$1"* ]] || fail "${*:2} printed '$output', which lacks '$1'"
}

# exits CODE COMMAND...: the command must exit with exactly this code.
exits() {
    local status=0
    "${@:2}" || status=$?
    ((status == $1)) || fail "${*:2} exited with $status instead of $1"
}

# lacks TEXT COMMAND...: the command must succeed, without this text in its output.
lacks() {
    local output
    output="$("${@:2}")" || fail "${*:2} failed: $output"
    [[ $output != *"$1"* ]] || fail "${*:2} printed '$output', which has '$1'"
}

# differs TEXT COMMAND...: the command must succeed and print another value. Neither value may be empty or `null`.
differs() {
    local output
    output="$("${@:2}")" || fail "${*:2} failed: $output"
    [[ ${1:-null} != null && ${output:-null} != null && $output != "$1" ]] ||
        fail "${*:2} printed '$output', but should print a value that differs from '$1'"
}

# eventually COMMAND...: retries for $PATIENCE seconds.
eventually() {
    local - status deadline=$((SECONDS + ${PATIENCE:-150}))
    # As a loop's condition, a function would continue after a failed command.
    set +e
    while true; do
        { (trap - ERR && set -e && "$@") &>eventually.log; status=$?; } 2>/dev/null
        ((status != 0)) || return 0
        ((SECONDS < deadline)) || fail "timed out: $*: $(cat eventually.log)"
        sleep 0.3
    done
}

# json_matches FILTER COMMAND...: a jq filter must be true for the command's output.
json_matches() {
    local output
    output=$("${@:2}") || fail "${*:2} failed: $output"
    [[ $(jq "$1" <<<"$output") == true ]] || fail "$1 is not true for ${*:2}: $output"
}

# run_steps NAME...: runs each function check_NAME. $STEPS replaces the list.
run_steps() {
    local check
    for check in ${STEPS:-$*}; do
        step "$check"
        "check_$check"
    done
    step passed
}
