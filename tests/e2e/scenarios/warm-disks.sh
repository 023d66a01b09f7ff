#!/usr/bin/env bash
# The hot pages of a VM's disks follow a live migration, and the node of a VM that is cached whole fetches all of its data.
# STEPS selects among the checks. benches/warm-disks.sh measures wakes, failovers and forks too.
# shellcheck source=tests/e2e/scenarios/faults.sh
. "$(dirname "$0")/faults.sh"
# shellcheck source=tests/e2e/scenarios/counter.sh
. "$SCENARIOS/counter.sh"
NODE_CONFIG+=$'\ncache.disk_size_gb = 4'
HOT_PAGES=16 FRAME_BYTES=$((128 << 10))
start_cluster 2

# The guest keeps reading one page in each of HOT_PAGES frames per disk. The image has 16 MiB of data, and a hole.
build_counter_image reader.raw -DDISKS_MAX=3 -DHOT_PAGES=$HOT_PAGES -DSLEEP_TICKS=1
head -c 15M /dev/urandom >>reader.raw
truncate -s 64M reader.raw
blixard image import reader reader.raw
blixard cluster settings --vcpus-per-cpu 100 >/dev/null

# cached NODE DISK
cached() { glidefs_of "$1" export cached "$2" --json | jq '.[0]'; }
# The page with the count is hot too, and the estimate comes from a sample.
has_hot_data() { json_matches ".hot_bytes >= 3 * $HOT_PAGES * 4096 and .hot_cached_percent.n$1 >= 95" blixard --json plan db; }

check_migration() {
    local source target disk boot
    blixard vm create db --image reader --memory 32 --disk db-b=image:reader --disk db-c=image:reader
    await_count db 2
    source=$(home db) target=$((3 - source)) boot=$(last_boot db)
    blixard vm migrate db
    prints "$target" home db
    await_count db 2
    prints "$boot" last_boot db
    for disk in db db-b db-c; do
        # The first read of the count may precede the prefetch of its last write.
        json_matches ".io | .hit_pages >= $HOT_PAGES and .miss_pages <= 1
            and (.warmed_bytes / ($HOT_PAGES * $FRAME_BYTES) | 1 <= . and . <= 1.25)" \
            glidefs_of "$target" export get "$disk" --json
    done
    counter_lost_nothing db

    step 'plan and describe show the hot data of both nodes'
    eventually has_hot_data "$target"
    eventually has_hot_data "$source"
    shows 'HOT CACHED' blixard plan db
    shows "Hot data cached on n$target: 100%" blixard describe db
    blixard vm stop db --now
}

# A disk that is forked from an image has 1 GiB, so the 1,280 MiB for such disks hold only one.
check_whole() {
    # Node 1 imported the image, and has it cached.
    blixard cluster drain n1
    blixard vm create pinned --image reader --memory 32 --cache-whole
    prints 2 home pinned
    eventually json_matches '.whole and .prefetch.state == "done" and .data_bytes > 15 * 1048576 and .cached_bytes == .data_bytes' \
        cached 2 pinned

    step 'a second VM does not fit'
    blixard vm create surplus --image reader --memory 32 --cache-whole --no-wait
    eventually shows 'cannot be cached whole: it needs 1024 MiB, and this node has 256 MiB left' blixard describe surplus
    differs running field surplus phase
}

run_steps migration whole
