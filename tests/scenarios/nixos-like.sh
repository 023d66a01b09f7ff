#!/usr/bin/env bash
# On a host laid out like NixOS (scripts/nixos-like): a VM with a share, an OCI image and the sample function.
# $STEPS may also name `python` and `provided`, the other function runtimes.
# shellcheck source=tests/scenarios/cluster.sh
. "$(dirname "$0")/cluster.sh"
# shellcheck source=tests/scenarios/oci.sh
. "$SCENARIOS/oci.sh"
SOURCE="$SCENARIOS/../.."
export BIN NIXOS_LIKE="$WORK/nixos"

# Only the product runs on that host, so the scenario's own tools are not on its PATH.
nixos() { "$SOURCE/scripts/nixos-like" "$@"; }
blixard() { nixos blixard "$@"; }

check_base() {
    mkdir shared
    echo content >shared/note
    blixard vm create a --image base --memory 192 --share "$WORK/shared:/mnt"
    prints content guest a 'cat /mnt/note'
    guest a 'mkfs.ext4 -V'
    blixard vm stop a
}

check_oci() {
    # shellcheck disable=SC2119 # BusyBox is enough.
    add_programs
    echo from-oci >rootfs/etc/origin
    pack_image image.tar --config.cmd sleep --config.cmd 1000
    blixard image import app oci-archive:image.tar
    blixard vm create b --image app --memory 192
    prints from-oci guest b 'cat /etc/origin'
    blixard vm stop b
}

check_nix() {
    cp "$SOURCE"/nix/templates/function/* .
    blixard apply -f blixard.toml
    json_matches '.body == "Hello, Nix"' blixard fn invoke hello --data '{"name":"Nix"}'
}

check_python() {
    printf 'import ssl\ndef handler(event, context):\n    return event["n"] + 1\n' >add.py
    blixard fn deploy add add.py
    prints 2 blixard fn invoke add --data '{"n":1}'
}

check_provided() {
    blixard image import runtime-provided builtin:provided
    blixard vm create c --image runtime-provided --memory 192
    guest c 'bash -c "curl --version" && /lib64/ld-linux-x86-64.so.2 --version'
    blixard vm stop c
}

step 'the host has no files of the distribution'
prints '/bin/sh /usr/bin /usr/bin/env' nixos /bin/sh -c 'shopt -s nullglob; echo /bin/* /lib* /sbin* /usr/* /usr/*/*'
mkdir n1
printf '%s\n' "data_dir = \"$WORK/n1\"" 'qemu.accelerator = "tcg"' 'glidefs.program = "/etc/blixard/glidefs"' >n1.toml
nixos blixardd -c n1.toml &>n1/blixardd.log &
is_ready() { blixard nodes | grep ready; }
eventually is_ready
run_steps base oci nix
