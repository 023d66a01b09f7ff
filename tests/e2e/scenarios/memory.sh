#!/usr/bin/env bash
# Suspends, checkpoints and forks a guest that checksums its memory. `short` runs only the main checks. `long` runs 50
# cycles and 100 forks. `faults` stalls the hypervisor and makes resumes fail. STEPS selects among the checks.
# shellcheck disable=SC2016 # The guests expand these variables.
# shellcheck source=tests/e2e/scenarios/faults.sh
. "$(dirname "$0")/faults.sh"
CYCLES=3 FORKS=3
[[ ${1:-} != long ]] || CYCLES=50 FORKS=100
CHECKS=(lazy cycles broken_node migration forks checkpoints balloon reboot)
[[ ${1:-} != short ]] || CHECKS=(lazy migration forks checkpoints) FORKS=2
[[ ${1:-} != faults ]] || CHECKS=(broken_cluster long_outage stalls)

# store_mib sent|received: the total of all nodes.
store_mib() {
    local node
    for node in 1 2 3; do
        on "$node" curl -fs -H "Authorization: Bearer $(jq -r .token "n$node/guard.json")" "http://$(jq -r .address "n$node/guard.json")/metrics"
    done | awk "/^glidefs_store_$1_bytes_total/ { n += \$2 } END { printf \"%d\", n / 1048576 }"
}
is_intact() { prints "$BOOTED" guest "$1" 'md5sum -cs /m/sums; cat /proc/sys/kernel/random/boot_id'; }
# note VM TEXT: writes to memory and to the disk. has_note reads both back, past the guest's page cache.
note() { guest "$1" "echo $2 | tee /m/note >/note"; }
has_note() { prints "$2 $2" guest "$1" 'sync; echo 3 >/proc/sys/vm/drop_caches; echo $(cat /m/note /note)'; }
pagers() { find n? -path '*/pagers/*' -name image.json | wc -l; }

# resume_on N: resumes the suspended VM there.
resume_on() {
    local node
    for node in $(others "$1"); do blixard cluster drain "n$node" >/dev/null; done
    blixard vm resume a
    for node in $(others "$1"); do blixard cluster drain "n$node" --undo >/dev/null; done
    prints "$1" home a
}
next_node() { echo $(($(home a) % 3 + 1)); }

setup() {
    # QEMU cannot start a VM on node N while the file nN.broken exists.
    install /dev/stdin qemu <<END
#!/bin/sh
for node in n1 n2 n3; do
    case "\$PWD/ \$*" in *$WORK/\$node/*) [ ! -e $WORK/\$node.broken ] || { echo 'a library is missing' >&2; exit 127; } ;; esac
done
exec qemu-system-x86_64 "\$@"
END
    NODE_CONFIG+=$'\n'"qemu.program = \"$WORK/qemu\""
    start_cluster 3
    blixard network create app
    blixard vm create a --image base --memory 256M --network app
    eventually guest a 'mkdir /m; mount -t tmpfs t /m; dd if=/dev/urandom of=/m/data bs=1M count=64; md5sum /m/data >/m/sums'
    BOOTED=$(boot_id a)
}

check_lazy() {
    local target before reader
    target=$(next_node)
    blixard vm suspend a
    before=$(store_mib received)
    resume_on "$target"
    note a lazy
    # The guest's data alone has 64 MiB.
    (($(store_mib received) - before < 64)) || fail "the resume fetched $(($(store_mib received) - before)) MiB"
    before=$(store_mib sent)
    blixard vm suspend a
    (($(store_mib sent) - before < 16)) || fail "the second suspend sent $(($(store_mib sent) - before)) MiB"

    step 'a store outage stalls the guest'
    resume_on "$target"
    has_note a lazy
    cut_store "$target"
    is_intact a &
    reader=$!
    sleep 6
    kill -0 "$reader" || fail 'the guest did not need the store'
    restore_store
    wait "$reader"
}

check_cycles() {
    local cycle target
    for ((cycle = 1; cycle <= CYCLES; cycle++)); do
        target=$(next_node)
        guest a "dd if=/dev/urandom of=/m/$cycle bs=4k count=33 2>/dev/null; md5sum /m/$cycle >>/m/sums"
        blixard vm suspend a
        resume_on "$target"
        case $((cycle % 5)) in
            1) kill -KILL "$(pgrep -f "run -c $WORK/n$target/glidefs.toml")" ;;
            2) kill_daemon "$target" && eventually start_node "$target" ;;
        esac
        eventually is_intact a
        eventually is_healthy
    done
}

check_broken_node() {
    local node other
    node=$(home a)
    blixard vm suspend a
    touch "n$node.broken"
    for other in $(others "$node"); do blixard cluster drain "n$other" >/dev/null; done
    blixard vm resume a --no-wait
    eventually shows 'saved memory is kept' blixard describe a
    for other in $(others "$node"); do blixard cluster drain "n$other" --undo >/dev/null; done
    eventually is_intact a
    differs "$node" home a
    rm "n$node.broken"
}

check_broken_cluster() {
    blixard vm suspend a
    touch n{1,2,3}.broken
    blixard vm resume a --no-wait
    eventually shows 'a library is missing' field a why
    # Longer than all retries of one load.
    sleep 40
    eventually shows 'saved memory is kept' field a why
    rm n{1,2,3}.broken
    PATIENCE=180 eventually is_intact a
}

check_long_outage() {
    blixard vm suspend a
    s3_set outage=1
    blixard vm resume a --no-wait
    sleep 45
    s3_set outage=0
    PATIENCE=180 eventually is_intact a
    eventually is_healthy
}

# while_stalled COMMAND...: the command must succeed, although the VM's QEMU gets no CPU for its first 40 s.
while_stalled() {
    local qemu
    step "stalled: $*"
    qemu=$(cat "n$(home a)"/vms/a.*/pid)
    kill -STOP "$qemu"
    "$@" &
    sleep 40
    kill -CONT "$qemu"
    wait $!
}

check_stalls() {
    while_stalled blixard vm suspend a
    blixard vm resume a
    is_intact a
    while_stalled blixard vm snapshot create a stalled --with-memory
    while_stalled blixard vm fork a live --with-memory
    blixard vm fork a saved --snapshot stalled --with-memory
    local vm
    for vm in a live saved; do is_intact "$vm"; done
    for vm in live saved; do blixard vm delete "$vm" --purge; done
    blixard vm snapshot delete a stalled
}

check_migration() {
    blixard vm suspend a
    blixard vm resume a
    blixard vm migrate a
    is_intact a
    eventually prints 0 pagers
}

check_forks() {
    local fork
    note a source
    blixard cluster settings --memory-overcommit 300 --vcpus-per-cpu 50
    blixard vm fork a f --with-memory --count "$FORKS" --timeout 900
    prints '[]' blixard --json vm snapshot list a
    for fork in a $(seq -f f-%g "$FORKS"); do
        eventually prints "$fork $(field "$fork" address)" guest "$fork" 'echo $(hostname) $(ip -o -4 address show eth0 | tr / " " | awk "{ print \$4 }")'
        guest "$fork" 'cat /sys/class/net/eth0/address /proc/sys/kernel/random/uuid'
    done >identities
    prints "$(field f-1 address)" guest f-1 'hostname -i'
    sort -u identities | prints $((2 * FORKS + 2)) wc -l
    # Forks on one node share a pager, and with it the page cache.
    prints "$(blixard --json vm list | jq 'map(select(.name != "a").node) | unique | length')" pagers
    note f-1 changed
    blixard vm snapshot create f-1 own --with-memory
    for ((fork = 1; fork < FORKS; fork++)); do blixard vm delete "f-$fork" --purge; done
    has_note "f-$FORKS" source
    is_intact "f-$FORKS"
    blixard vm delete "f-$FORKS" --purge
}

check_checkpoints() {
    note a first
    guest a 'ip address add 10.99.0.1/32 dev eth0'
    blixard vm snapshot create a first --with-memory
    note a second
    refuses 'already has' blixard vm snapshot create a first --with-memory
    refuses 'VM `a` is running' blixard vm snapshot restore a first
    blixard vm suspend a
    blixard vm snapshot create a second --with-memory
    json_matches 'map(.has_memory) == [true, true]' blixard --json vm snapshot list a
    local name
    for name in first second; do
        blixard vm stop a --now
        blixard vm snapshot restore a "$name"
        has_note a "$name"
    done
    is_intact a
    guest a 'ip address show eth0 | grep 10.99.0.1'

    step 'memory does not fit a disk snapshot that was replaced'
    blixard volume snapshot delete a first
    blixard volume snapshot create a first
    refuses 'no longer fits' blixard vm fork a stale --snapshot first --with-memory
    for name in first second; do blixard vm snapshot delete a "$name"; done

    step "an attached volume's own snapshot is not the VM's"
    blixard volume create extra --size 16M
    blixard volume snapshot create extra own
    blixard volume attach extra a
    refuses 'volume `extra` already has' blixard vm snapshot create a own --with-memory
    refuses 'no snapshot `own`' blixard vm snapshot delete a own
    json_matches 'map(.name) == ["own"]' blixard --json volume snapshot list extra
    blixard volume detach extra
}

# Prints the anonymous memory of the VM's QEMU.
private_mib() { awk '/^RssAnon/ { print int($2 / 1024) }' "/proc/$(cat "n$(home a)"/vms/a.*/pid)/status"; }

check_balloon() {
    blixard vm suspend a
    blixard vm resume a
    guest a 'mkdir /b; mount -t tmpfs t /b; dd if=/dev/zero of=/b/data bs=1M count=72'
    json_matches '. >= 80' private_mib
    guest a 'umount /b'
    eventually json_matches '. < 80' private_mib
    is_intact a
}

check_reboot() {
    blixard vm suspend a
    blixard vm resume a
    guest a 'sync; (sleep 1; reboot -f) </dev/null >/dev/null 2>&1 &'
    eventually differs "$BOOTED" boot_id a
    blixard events --of a | exits 1 grep -E 'died|instead of resuming|whole memory'
    blixard vm stop a --now
    eventually prints 0 pagers
    # A node drops its cache of a purged volume in the background.
    eventually json_matches 'all(.role == "deleted" or (.name | contains("memory") | not))' glidefs_of 1 export list --all --json
}

setup
run_steps "${CHECKS[@]}"
