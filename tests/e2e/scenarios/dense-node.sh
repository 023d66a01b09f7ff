#!/usr/bin/env bash
# One node of three runs hundreds of small VMs on a named network, through bursts of commands, a lost quorum and its own
# loss. It prints the time of each step and of a single start, and what the idle node uses. The daemon and its guard must not
# wake up more than twice as often as with ten VMs.
# The argument is the number of VMs. CLIENTS sets how many commands run at once.
# shellcheck source=tests/e2e/scenarios/faults.sh
. "$(dirname "$0")/faults.sh"
COUNT=${1:?give the number of VMs}
PATIENCE=$((150 + 2 * COUNT))

# timed NAME COMMAND...
timed() {
    local began=$SECONDS
    step "$1"
    "${@:2}"
    echo "$1: $((SECONDS - began)) s"
}
# for_each_fork ARGUMENTS...: FIRST and LAST select some of them.
for_each_fork() {
    seq -f 'fork-%g' "${FIRST:-1}" "${LAST:-$((COUNT - 1))}" | xargs -P "${CLIENTS:-40}" -n 1 blixard vm "$@" 2>&1 >/dev/null | sed -E '/^(fork-[0-9]+: [a-z]+)*$/d' >&2
}
# runs COUNT NODES: that many VMs run, all on nodes that match the pattern.
runs() {
    local running
    running=$(blixard --json vm list | jq --arg nodes "$2" 'map(select(.phase == "running" and (.node | test($nodes)))) | length')
    ((running == $1)) || { sleep 2; fail "$running of $1 VMs run"; }
}
hypervisors() { pgrep -r R,S,D qemu-system | sort; }
# sum_of PATTERN FILE PROGRAM: runs awk on that file of each of node 1's processes whose command line matches.
sum_of() {
    local pid
    pgrep -f "$1" | grep -Fxf <(ip netns pids n1) | while read -r pid; do compgen -G "/proc/$pid/$2" || true; done |
        { xargs -r cat 2>/dev/null || true; } | awk "$3"' END { print sum + 0 }'
}
# shellcheck disable=SC2016 # These are fields of awk.
cpu_ticks() { sum_of "^[^ ]*$1" stat '{ sum += $14 + $15 + $16 + $17 }'; }
# shellcheck disable=SC2016
wake_ups() { sum_of 'blixardd --(data|guard)' 'task/*/status' '$1 == "voluntary_ctxt_switches:" { sum += $2 }'; }

# report_idle VMS: sets `woken` to the wake-ups per second.
report_idle() {
    local program seconds=20
    local -A before
    # These guests have no agent. A fork is finished when the daemon gives up on renaming it, which takes two Raft writes.
    eventually prints $(($1 - 1)) grep -c 'still has the host name' n1/blixardd.log
    sleep 10
    for program in blixardd glidefs qemu; do before[$program]=$(cpu_ticks $program); done
    woken=$(wake_ups)
    sleep $seconds
    woken=$((($(wake_ups) - woken) / seconds))
    echo "wake-ups with $1 idle VMs: $woken a second"
    for program in blixardd glidefs qemu; do
        echo "$program with $1 idle VMs: $(jq -n "($(cpu_ticks $program) - ${before[$program]}) / $seconds") % of a core"
    done
}

# Prints the median time of five starts of one more VM.
report_start() {
    local began
    blixard vm create probe --image halt --memory 32 --network dense &>/dev/null
    for _ in {1..5}; do
        blixard vm stop probe --now &>/dev/null
        began=${EPOCHREALTIME/./}
        blixard vm start probe &>/dev/null
        echo $(((${EPOCHREALTIME/./} - began) / 1000))
    done >starts
    blixard vm delete probe --purge &>/dev/null
    echo "a start beside $1 VMs: $(sort -n starts | sed -n 3p) ms"
}

fail_over() {
    power_off 1
    ask 2
    eventually runs "$COUNT" 'n[23]'
}

start_cluster 3
import_halt_image
blixard cluster settings --vcpus-per-cpu 1000 >/dev/null
blixard network create dense --subnet 10.50.0.0/20
for node in n2 n3; do blixard cluster drain $node; done
blixard vm create source --image halt --memory 32 --network dense
blixard vm snapshot create source halted --with-memory
report_start 1

LAST=9 for_each_fork fork --snapshot halted --with-memory source
report_idle 10
woken_by_few=$woken
FIRST=10 timed fork for_each_fork fork --snapshot halted --with-memory source
runs "$COUNT" n1
report_idle "$COUNT"
((0 < woken && woken <= 2 * woken_by_few)) || fail 'idle VMs wake the daemon too often'
report_start "$COUNT"

timed suspend for_each_fork suspend
runs 1 n1
timed resume for_each_fork resume
runs "$COUNT" n1
exits 1 grep 'booting instead' n1/blixardd.log
for node in n2 n3; do blixard cluster drain --undo $node; done

step 'no quorum'
processes=$(hypervisors)
power_off 2 3
for _ in {1..30}; do
    sleep 1
    prints '' find n1/vms -name paused-by-guard
done
power_on 2 3
eventually is_healthy
runs "$COUNT" n1
prints "$processes" hypervisors

timed failover fail_over
eventually prints "$COUNT" pgrep -c -r R,S,D qemu-system
step "passed with $(s3_counts)"
