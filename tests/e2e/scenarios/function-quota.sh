#!/usr/bin/env bash
# An earlier, larger version of a function cannot take its namespace above the memory quota.
# shellcheck source=tests/e2e/scenarios/cluster.sh
. "$(dirname "$0")/cluster.sh"
fn() { blixard --namespace lab fn "$@"; }

start_cluster 1
blixard image import runtime-provided builtin:provided
blixard namespace create lab --memory 512M
# The function responds with its guest's memory, in MiB.
install /dev/stdin bootstrap <<'END'
#!/bin/sh
url=http://$AWS_LAMBDA_RUNTIME_API/2018-06-01/runtime/invocation
while :; do
    id=$(curl -sS -D - -o /dev/null "$url/next" | tr -d '\r' | awk 'tolower($1) ~ /request-id/ { print $2 }')
    curl -sS -d "$(awk '/MemTotal/ { print int($2 / 1024) }' /proc/meminfo)" "$url/$id/response"
done
END
fn deploy size bootstrap --memory 512 --max-instances 1
fn deploy size bootstrap --memory 128 --max-instances 4

step 'four instances of the first version do not fit'
refuses quota fn rollback size
refuses quota fn alias size old 1
refuses quota fn alias size live 1=1 2=99
refuses quota fn invoke size:1
json_matches '. <= 128' fn invoke size

step 'one instance fits'
fn update size --max-instances 1
fn rollback size
json_matches '. > 256' fn invoke size
json_matches 'any(.name == "lab" and .used.memory_mb == 512)' blixard --json namespace list
refuses quota fn update size --max-instances 4
step passed
