#!/usr/bin/env bash
# Concurrent random commands on three nodes, first alone and then under faults. churn/__main__.py lists the checks.
#
#   churn.sh CALM_SECONDS FAULT_SECONDS SEED...
#
# Each seed has one round of each kind, and 0 seconds leaves that kind out. A seed fixes the faults and each client's random
# numbers, but not their interleaving, so a failure may take several runs to repeat. history.log, among the kept logs, has
# every command, fault and boot.
# shellcheck source=tests/e2e/scenarios/cluster.sh
. "$(dirname "$0")/cluster.sh"
# shellcheck source=tests/e2e/scenarios/counter.sh
. "$SCENARIOS/counter.sh"

(($# >= 3 && $1 + $2 > 0)) || fail 'usage: churn.sh CALM_SECONDS FAULT_SECONDS SEED...'

NODE_CONFIG='raft = { heartbeat_ms = 500, election_min_ms = 3000, election_max_ms = 5000 }
cache.disk_size_gb = 1' start_cluster 3
# The checks allow a failover only after a fault, so a busy host must not cause one.
blixard cluster settings --node-timeout 10s --vcpus-per-cpu 100 >/dev/null
build_counter_image counter.raw

# round SEED KIND SECONDS
round() {
    (($3 > 0)) || return 0
    step "seed $1: $2 for $3 s"
    PYTHONPATH=$SCENARIOS python3 -B -m churn "$@" || fail "seed $1 failed in its round '$2'; see history.log"
}

for seed in "${@:3}"; do
    round "$seed" calm "$1"
    round "$seed" faults "$2"
done
step passed
