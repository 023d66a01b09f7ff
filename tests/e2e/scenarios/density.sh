#!/usr/bin/env bash
# One node forks, suspends, resumes and deletes many small VMs, beside a guest that keeps writing.
# The argument is their number, at most 100 for each CPU. CLIENTS sets how many commands run at once.
# shellcheck source=tests/e2e/scenarios/faults.sh
. "$(dirname "$0")/faults.sh"
# shellcheck source=tests/e2e/scenarios/counter.sh
. "$SCENARIOS/counter.sh"
COUNT=${1:?give the number of VMs}

# for_each_fork ARGUMENT...: runs `blixard vm ARGUMENT... NAME`.
for_each_fork() { seq -f 'fork-%g' $((COUNT - 2)) | xargs -P "${CLIENTS:-40}" -n 1 blixard vm "$@" >/dev/null; }
has_running() {
    json_matches "map(select(.phase == \"running\")) | length == $1" blixard --json vm list
    eventually prints "$1" pgrep -c -r R,S,D qemu-system
}

start_cluster 1
import_halt_image
blixard vm create source --image halt --memory 32
import_counter_image
create_counter writer
booted=$(last_boot writer)
blixard vm snapshot create source halted --with-memory

step 'fork'
for_each_fork fork --snapshot halted --with-memory source
has_running "$COUNT"
await_count writer 2

step 'suspend'
for_each_fork suspend
has_running 2

step 'resume'
for_each_fork resume
has_running "$COUNT"
exits 1 grep 'booting instead' n1/blixardd.log

step 'delete'
for_each_fork delete --purge
has_running 2
await_count writer 2
prints "$booted" last_boot writer
counter_lost_nothing writer
step "passed with $(s3_counts)"
