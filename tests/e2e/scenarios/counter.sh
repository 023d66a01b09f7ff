# shellcheck shell=bash
# The counter guest, which counts in memory and on its first two disks. It boots at once, and takes little CPU.
# counter/main.c describes its console lines. Source this file after cluster.sh or faults.sh.

# build_counter_image FILE [CC_OPTION...]: writes the raw disk image. counter/main.c lists its options.
build_counter_image() {
    local source
    source=$(dirname "${BASH_SOURCE[0]}")/counter
    [[ ! -v SCENARIOS ]] || source=$SCENARIOS/counter
    # The variables start on a page of their own, because QEMU's emulator is slow to write to a page that holds code.
    cc -m32 -march=i686 -Os -Wall -Werror -ffreestanding -fno-pic -fno-stack-protector -fcf-protection=none \
        -fno-asynchronous-unwind-tables -fno-reorder-functions -nostdlib -static \
        -Wl,-N,-Ttext=0x7c00,-Tbss=0x10000,--oformat=binary,--build-id=none "${@:2}" -o "$1" "$source/boot.s" "$source/main.c"
    (($(stat -c %s "$1") <= 9 * 512)) || { echo 'the counter guest is larger than boot.s loads' >&2 && return 1; }
    chmod 644 "$1"
    truncate -s 1M "$1"
}

# Imports the image `counter`, and lets a node run many VMs of it.
import_counter_image() {
    build_counter_image "$WORK/counter.raw"
    blixard image import counter "$WORK/counter.raw"
    blixard cluster settings --vcpus-per-cpu 100 >/dev/null
}

# create_counter VM [OPTION...]: creates a VM with the disks VM and VM-b, and waits for its first write.
create_counter() {
    blixard vm create "$1" --image counter --memory 32 --disk "$1-b:16M" "${@:2}"
    await_count "$1"
}

# counter_lines VM [KINDS]: prints the lines of those kinds as `KIND BOOT A B`, with A and B in decimal.
# It reads the console logs of all nodes, the most recently written one last, so it needs no quorum.
# With CONSOLE_NODE=N, this function and those below read only the log of node N.
counter_lines() {
    local kind boot first second
    # shellcheck disable=SC2086 # The default is a pattern.
    find "$WORK"/n${CONSOLE_NODE:-*}/logs -name "$1.log" -printf '%T@ %p\n' | sort -n | cut -d ' ' -f 2- |
        { xargs -r grep -ahoE "@[${2:-BTDME}]( [0-9A-F]{8}){3}" || true; } |
        while read -r kind boot first second; do echo "${kind#@} $boot $((16#$first)) $((16#$second))"; done
}

# last_count VM: prints the count that the guest flushed last.
last_count() { counter_lines "$1" T | tail -n 1 | cut -d ' ' -f 3 | grep .; }
# last_boot VM: prints the ID of the boot that wrote the last line. It survives a migration and a suspend.
last_boot() { counter_lines "$1" | tail -n 1 | cut -d ' ' -f 2 | grep .; }
# boot_count VM: prints the count that the last boot found on the first disk.
boot_count() { counter_lines "$1" B | tail -n 1 | cut -d ' ' -f 3 | grep .; }

# await_count VM [WRITES]: waits until the guest has reported one more flushed write, or that many.
await_count() { eventually has_counted "$1" $(($(counter_lines "$1" T | wc -l) + ${2:-1})); }
has_counted() { (($(counter_lines "$1" T | wc -l) >= $2)) || fail "$1 has not reported $2 writes"; }

# await_reboot VM BOOT: waits until another boot than this one has flushed a write.
await_reboot() { eventually has_rebooted "$@"; }
has_rebooted() { counter_lines "$1" T | tail -n 1 | grep -v "^T $2 " || fail "no boot of $1 has written after $2"; }

# booted_with VM LOWEST [HIGHEST]: the last boot found a count in this range. By default, HIGHEST allows for one write that
# the guest had not reported yet.
booted_with() {
    local found highest=${3:-$(($2 + 1))}
    found=$(boot_count "$1")
    (($2 <= found && found <= highest)) || fail "$1 booted with the count $found instead of $2 to $highest"
}

# counter_is_consistent VM: no console shows an I/O error, a changed disk, stale memory, disks from different instants or
# two copies of one boot. A boot may have found an earlier count, as after a restore or a failover that may lose writes.
counter_is_consistent() {
    local faults
    faults=$(counter_lines "$1" | awk '
        $1 == "E" { print "an I/O error: " $0 }
        $1 == "D" { print "a disk changed under the guest: " $0 }
        $1 == "M" { print "stale memory: " $0 }
        $1 == "B" && $3 != $4 && $3 != $4 + 1 { print "disks from different instants: " $0 }
        $1 == "T" && writes[$2, $3]++ { print "a second copy of one boot: " $0 }
        END { if (NR == 0) print "no console output" }')
    [[ -z $faults ]] || fail "$1: $faults"
}

# counter_lost_nothing VM: the guest is consistent, and has flushed no count twice. It would repeat one after a lost
# write, or beside a second copy. Call it after the last boot has written.
counter_lost_nothing() {
    local repeated
    counter_is_consistent "$1"
    repeated=$(counter_lines "$1" T | cut -d ' ' -f 3 | sort -n | uniq -d | xargs)
    [[ -z $repeated ]] || fail "$1 lost writes or ran twice: it flushed these counts again: $repeated"
}
