#!/usr/bin/env bash
# Changes a VM at random, and then restores every listed recovery point: random-recovery.sh OPERATIONS SEED...
# random-recovery.py has the operations and the model.
# shellcheck source=tests/e2e/scenarios/cluster.sh
. "$(dirname "$0")/cluster.sh"
(($# >= 2)) || fail 'usage: random-recovery.sh OPERATIONS SEED...'
start_cluster 1
for seed in "${@:2}"; do
    step "seed $seed"
    blixard namespace create "seed-$seed"
    BLIXARD_NAMESPACE=seed-$seed python3 "$SCENARIOS/random-recovery.py" "$1" "$seed"
done
step passed
