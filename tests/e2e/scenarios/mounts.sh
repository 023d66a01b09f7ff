#!/usr/bin/env bash
# A failed mount is reported and harms no data, and a volume with data is never formatted. STEPS selects among the checks.
# shellcheck disable=SC2016 # The backticks are part of the messages.
# shellcheck source=tests/e2e/scenarios/faults.sh
. "$(dirname "$0")/faults.sh"

# volume_from NAME: creates a volume with the content of NAME.raw.
volume_from() {
    blixard image import "$1" "$1.raw"
    blixard volume create "$1" --from "image:$1" --size "$(($(stat -c %s "$1.raw") >> 20))M"
}
# checksum VOLUME: of its first MiB, as the guest reads it.
checksum() { guest db "head -c 1048576 /dev/\$(grep -lx $1 /sys/block/*/serial | cut -d/ -f4) | md5sum"; }

setup() {
    start_cluster 1
    head -c 1M /dev/urandom >damaged.raw
    truncate -s 16M damaged.raw
    volume_from damaged
    blixard vm create db --image base --memory 192 --disk damaged:16M:/a --disk healthy:16M:/b
    eventually guest db true
}

check_failed_mount() {
    local warning='cannot mount volume `damaged`'
    eventually shows "$warning" field db 'warnings[]'
    shows "$warning" blixard events --of db
    { blixard doctor || true; } | grep -w disks | grep -F "$warning"
    refuses 'Read-only file system' guest db 'echo record >/a/records'
    guest db 'grep "^/dev/vd. /b ext4" /proc/mounts; echo record >/b/records'
    prints "$(head -c 1M damaged.raw | md5sum)" checksum damaged
    blixard volume detach damaged
    lacks ' /a ' guest db 'cat /proc/mounts'
}

check_reused_name() {
    local output
    # The directory does not fit into the volume, so the format fails halfway.
    guest db 'mkdir -p /srv; yes | head -c 1000000 >/part; cat $(yes /part | head -n 20) >/srv/large'
    blixard volume create data --size 16M
    refuses mkfs.ext4 blixard volume attach data db --mount /srv
    blixard volume delete data

    mkdir files
    echo precious >files/note
    truncate -s 128M data.raw
    mkfs.btrfs -q --rootdir files data.raw
    volume_from data
    # The guest's kernel may lack Btrfs.
    if output=$(trap - ERR && blixard volume attach data db --mount /moved 2>&1); then
        prints precious guest db 'cat /moved/note'
    else
        shows 'left unchanged' echo "$output"
        blixard volume attach data db
        prints "$(head -c 1M data.raw | md5sum)" checksum data
    fi

    step 'the volume whose format failed is still blank'
    blixard trash restore data --as first
    blixard volume grow first 64M
    blixard volume attach first db --mount /srv
    prints 20000000 guest db 'grep -q " /srv ext4" /proc/mounts; stat -c %s /srv/large'
}

# Needs `failed_mount`, which detaches the damaged volume.
check_warning_ends() { eventually prints 0 field db 'warnings | length'; }

setup
run_steps failed_mount reused_name warning_ends
