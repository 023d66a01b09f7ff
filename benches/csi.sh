#!/usr/bin/env bash
# Measures moving and cloning a CSI volume with 64 MiB and with 4 GiB of published data, on the cloud profile.
#
# Run as root: BIN=target/release bash benches/csi.sh. Both volumes are 8 GiB of ext4, and ROUNDS alternates between them.
#   move     from the workload's unpublish on one node to its first read on a node with an empty cache
#   clone    CreateVolume from the mounted volume
# shellcheck disable=SC2016 # The guests expand these variables.
# shellcheck source=tests/e2e/scenarios/csi-volumes.sh
. "$(dirname "$0")/../tests/e2e/scenarios/csi-volumes.sh"
export LC_ALL=C
SIZES=(64 4096)

# timed NAME COMMAND...: appends the seconds and the store requests to a file.
timed() {
    local start=$EPOCHREALTIME trace
    trace=$(s3_trace nbd/ "${@:2}" 2>>calls.log)
    jq -c "{seconds: ($EPOCHREALTIME - $start), requests}" <<<"$trace" >>"$1.json"
}

move() {
    leave 1 "$1"
    use 2 "$1" "$EXT4"
    node 2 "head -c 4096 /pods/$1/data >/dev/null"
}

start_nodes 2
for size in "${SIZES[@]}"; do
    step "writing $size MiB"
    mkdir contents
    head -c "${size}M" /dev/urandom >contents/data
    mkfs.ext4 -q -b 4096 -d contents image 8G >/dev/null
    create "v$size" 8192 "$EXT4" >/dev/null
    nbdcopy --destination-is-zero image "nbd+unix:///csi-v$size?socket=$WORK/n0/nbd.sock"
    glidefs export detach "csi-v$size" >/dev/null
    rm -r contents image
done
for round in $(seq "${ROUNDS:-5}"); do
    step "round $round"
    for size in "${SIZES[@]}"; do
        use 1 "v$size" "$EXT4" >/dev/null
        timed "clone-$size" create "copy$size-$round" 8192 "$EXT4" "$(from_volume "v$size")"
        signal 2 TERM server
        node 2 'rm -r /var/lib/glidefs/cache'
        start_server 2
        is_ready 2
        timed "move-$size" move "v$size"
        leave 2 "v$size" >/dev/null
    done
done
for kind in move clone; do
    jq -nc --arg kind "$kind" --slurpfile small "$kind-64.json" --slurpfile large "$kind-4096.json" '
        def median(f): map(f) | sort | .[length / 2 | floor];
        [$small, $large | {seconds: median(.seconds), requests: median(.requests)}] as [$a, $b]
        | {$kind, "64 MiB": $a, "4 GiB": $b, ratio: ($b.seconds / $a.seconds)}'
done
