#!/usr/bin/env bash
# A backup that finds the root of a VM's disk group full deletes the disks' automatic snapshots, keeps the named ones, and
# succeeds at its next attempt.
#
# A snapshot copies its volume's list of recent segments, and that list is short in a group. So the disks get their large
# snapshots before the VM groups them. The guest writes nothing, because a root that shrinks could fit the backup by chance.
# Only the size of the root matters, and filling it takes about a thousand requests.
STORE_PROFILE=instant
# shellcheck source=tests/e2e/scenarios/faults.sh
. "$(dirname "$0")/faults.sh"
ROOT_BYTES_MAX=$((2 << 20)) SNAPSHOTS_MAX=128
# A volume folds its list of segments when it has 32.
SEGMENTS=30
DISKS=(data-{0..13})
AUTOMATIC='before-restore-1700000000000'

# api METHOD PATH [CURL_OPTION...]: sends a request about an export to the node's GlideFS.
api() { on 1 curl -sS --fail-with-body -X "$1" -H "$authorization" "$exports/$2" "${@:3}"; }

# post_all: reads lines of PATH NAME, and posts each name to its path. Concurrent snapshots share a publish.
post_all() {
    local path name
    while read -r path name; do
        printf 'next\nfail\nurl = "%s"\nheader = "%s"\ndata = {"name":"%s"}\n' "$exports/$path" "$authorization" "$name"
    done | tail -n +2 | on 1 curl --no-progress-meter --parallel --parallel-immediate --fail-early --config - >/dev/null
}

# snapshot_disks NAME...: takes these snapshots of each disk.
snapshot_disks() {
    local disk
    for disk in "${DISKS[@]}"; do printf '%s\n' "${@/#/$disk/snapshots }"; done | post_all
}

# Prints the total size of the disks' own roots.
root_bytes() { cat store/nbd/data-*/root | wc -c; }

# Prints the snapshots of all disks, as DISK@NAME.
snapshots() {
    local disk
    for disk in db "${DISKS[@]}"; do api GET "$disk/snapshots" | jq -r ".[] | \"$disk@\" + .name"; done
}

start_cluster 1
import_halt_image
exports=http://$(jq -r .address n1/guard.json)/api/exports authorization="Authorization: Bearer $(jq -r .token n1/guard.json)"

step 'the disks are forks of a volume with many segments'
socket=$(sed -n 's/^unix_socket = "\(.*\)"/\1/p' n1/glidefs.toml)
api PUT seed -d '{"size_gb": 1}' >/dev/null
for ((segment = 0; segment < SEGMENTS; segment++)); do
    qemu-io -f raw -c "write -q ${segment}M 4k" "nbd+unix:///seed?socket=$socket"
    # Without a snapshot, small writes would merge into one inline segment.
    api POST seed/snapshots -d "{\"name\": \"segment-$segment\"}" >/dev/null
done
printf 'seed/fork %s\n' "${DISKS[@]}" | post_all

step 'their snapshots almost fill a root'
snapshot_disks "$AUTOMATIC"
before=$(root_bytes)
snapshot_disks named-000
round_bytes=$(($(root_bytes) - before))
# The group needs room for one more round, and 4 KiB for the VM's first disk and its own fields.
rounds=$(((ROOT_BYTES_MAX - 4096 - $(root_bytes)) / round_bytes - 1))
((rounds < 70)) || fail "a snapshot of all disks takes only $round_bytes bytes"
mapfile -t names < <(seq -f 'named-%03g' "$rounds")
snapshot_disks "${names[@]}"
options=()
for disk in "${DISKS[@]}"; do options+=(--disk "$disk:1G"); done

step 'snapshots of the group fill the rest'
blixard vm create db --image halt --memory 32 "${options[@]}"
is_group db db "${DISKS[@]}"
# The group's first publish folds the lists. From then on, a snapshot with a long name takes under 200 bytes for each disk.
api POST db/snapshots -d '{"name": "first"}' >/dev/null
count=$((rounds + 3))
while batch=$(((ROOT_BYTES_MAX - $(cat store/groups/* | wc -c)) / (200 * (${#DISKS[@]} + 1)))) && ((batch > 0)); do
    seq -f 'db/snapshots named-%057g' "$count" $((count + batch - 1)) | post_all
    count=$((count + batch))
done
for (( ; count < SNAPSHOTS_MAX - 1; count++)); do
    api POST db/snapshots -d "{\"name\": \"n$count\"}" >response || break
done
((count < SNAPSHOTS_MAX - 1)) || fail 'the disks ran out of snapshots before the root was full'
json_matches '.error.message | contains("has no room")' cat response
snapshots >before
prints "${#DISKS[@]}" grep -c "@$AUTOMATIC$" before

step 'a backup makes room'
blixard backup create nightly --schedule '0 0 29 2 *'
blixard backup run nightly
snapshots >after
prints $((${#DISKS[@]} + 1)) grep -c '@backup\.nightly\.' after
diff <(grep -v "@$AUTOMATIC$" before) <(grep -v '@backup\.nightly\.' after)
step passed
