#!/usr/bin/env bash
# Host directories in a guest over virtiofs: `blixard dev` and `vm create --share`.
# shellcheck disable=SC2016 # The guests expand these variables.
# shellcheck source=tests/scenarios/cluster.sh
. "$(dirname "$0")/cluster.sh"
export TMPDIR="$WORK/tmp"
mkdir tmp project 'one, two' readonly
echo host | tee {project,'one, two',readonly}/input >/dev/null

step '`dev` needs no cluster, passes the exit code on and leaves nothing behind'
status=0
env -C project blixard dev -- sh -c 'echo "$PWD $(cat input)"; echo guest >output; exit 42' >stdout || status=$?
prints '42 /workspace host' echo "$status $(<stdout)"
prints guest cat project/output
prints '' ls tmp
eventually refuses '' pgrep -r R,S,D,T 'qemu|virtiofsd|glidefs|blixardd'

step 'reads and writes, with a space and a comma in both paths'
start_cluster 1
blixard vm create a --image base --memory 192 --share "$WORK/one, two:/mnt/three, four" --share "$WORK/readonly:/readonly:ro"
prints $'host\nhost' guest a 'cd "/mnt/three, four"; cat input /readonly/input; echo guest >output'
prints guest cat 'one, two/output'
echo later >'one, two/input'
eventually prints later guest a 'cat "/mnt/three, four/input"'

step 'the host enforces a read-only share'
refuses 'Read-only' guest a 'touch /readonly/new'
guest a 'mount -o remount,rw /readonly; grep -q " /readonly virtiofs rw" /proc/mounts'
for change in 'touch new' 'echo guest >input' 'rm -f input'; do refuses 'Read-only' guest a "cd /readonly; $change"; done
prints input ls readonly
prints host cat readonly/input

step 'deleting the VM stops virtiofsd and keeps the files'
blixard vm stop a
blixard vm delete a
eventually refuses '' pgrep -r R,S,D,T 'qemu|virtiofsd'
prints guest cat 'one, two/output'
