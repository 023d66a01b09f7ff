#!/usr/bin/env bash
# Builds the `base` image from the busybox and e2fsprogs on PATH: OUT_DIR/{kernel,initrd,disk}. Does not need root.
# The kernel and initrd also boot the root filesystems of OCI images. The flavor `sandbox` adds development tools to the
# disk, and the other flavors add a function runtime.
# A directory $BLIXARD_IMAGES/FLAVOR, as the Nix package provides it, is copied instead.
set -euo pipefail
umask 022
PATH="$PATH:/usr/sbin:/sbin"

# In load order. ext4 needs crc32c and vfat needs the nls modules, but modules.dep does not say so.
REQUIRED_MODULES=(virtio_pci virtio_blk virtio_console virtio_net ext4 vfat)
OPTIONAL_MODULES=(virtio_mmio virtio_rng crc32c_generic nls_cp437 nls_ascii nls_iso8859_1 nls_utf8 af_packet button evdev
    vmw_vsock_virtio_transport virtiofs virtio_balloon)
# Modules for container runtimes, as a pattern for their paths.
CONTAINER_MODULES='/(overlay|fuse|loop|tun|veth|dummy|vxlan|macvlan|bridge|br_netfilter|binfmt_misc|[a-z]*_diag)\.ko|/net/(ipv[46]/)?netfilter/[^/]*\.ko'

fail() {
    echo "$1" >&2
    exit 1
}

# PROGRAM PACKAGE
require() {
    command -v "$1" >/dev/null || fail "$1 is not on PATH: install it (Debian: $2)"
}

# Copies a program and its shared libraries: PROGRAM ROOT
add_program() {
    local program
    program="$(command -v "$1")"
    install -D "$program" "$2/sbin/$1"
    add_libraries "$2" "$program"
}

# Copies the shared libraries that the files need: ROOT FILE...
add_libraries() {
    local library
    for library in $(ldd "${@:2}" 2>/dev/null | grep -F '(0x' | grep -o '/[^ :]*' | sort -u); do
        [[ -e $1$library ]] || install -D "$library" "$1$library"
    done
}

# Adds a module, uncompressed, after its dependencies. Returns 1 if the kernel has no such module.
add_module() {
    local pattern="(^|/)${1//_/[-_]}\.ko" line path name
    grep -qsE "$pattern" "$MODULES/modules.builtin" && return
    line="$(grep -s -m1 -E "${pattern}[.a-z]*:" "$MODULES/modules.dep")" || return 1
    for path in $(tr ': ' '\n' <<<"$line" | tac); do
        name="${path##*/}"
        name="${name%.ko*}.ko"
        [[ -e $INITRD/modules/$name ]] && continue
        case "$path" in
        *.xz) require xz xz-utils && xz -dc ;;
        *.zst) require zstd zstd && zstd -dc ;;
        *.gz) busybox gzip -dc ;;
        *) cat ;;
        esac <"$MODULES/$path" >"$INITRD/modules/$name" || fail "cannot read the kernel module $MODULES/$path"
        echo "$name" >>"$INITRD/modules/order"
    done
}

make_initrd() {
    local module
    mkdir -p "$INITRD"/{bin,blixard/bin,blixard/acpi/PWRF,dev,etc,modules,proc,root,seed,sys}
    install "$SCRIPTS/initrd-init.sh" "$INITRD/init"
    install "$SCRIPTS/init.sh" "$INITRD/blixard/init.sh"
    install "$BUSYBOX" "$INITRD/blixard/busybox"
    install "$AGENT" "$INITRD/blixard/blixard-guest"
    # acpid runs this file when the power button is pressed.
    printf '#!/run/blixard/busybox sh\nkill -USR2 1\n' | install /dev/stdin "$INITRD/blixard/acpi/PWRF/00000080"
    add_program resize2fs "$INITRD"
    ln -s /proc/mounts "$INITRD/etc/mtab"
    touch "$INITRD/modules/order"
    for module in "${REQUIRED_MODULES[@]}"; do
        add_module "$module" || fail "the kernel module $module is in neither modules.dep nor modules.builtin of $MODULES"
    done
    for module in "${OPTIONAL_MODULES[@]}"; do add_module "$module" || true; done
    # Not compressed, because decompression is slow under emulation. Sorted, so that versions of an image share its pages.
    (cd "$INITRD" && find . | LC_ALL=C sort | busybox cpio -o -H newc -R 0:0) >"$WORK/initrd"
}

# Programs and modules that the init script and the agent need on any root filesystem. They take no RAM there.
add_tools() {
    local tools="$ROOT/.blixard/tools" mkfs libraries path loader=
    mkfs="$(command -v mkfs.ext4)"
    install -D "$mkfs" "$tools/lib/mkfs.ext4"
    mapfile -t libraries < <(ldd "$mkfs" 2>/dev/null | grep -F '(0x' | grep -o '/[^ :]*')
    for path in "${libraries[@]}"; do
        install "$path" "$tools/lib"
        [[ $path != */ld-* ]] || loader="/.blixard/tools/lib/${path##*/} --library-path /.blixard/tools/lib"
    done
    # The image's own mke2fs.conf may name features that this version lacks.
    printf '#!/run/blixard/busybox sh\nMKE2FS_CONFIG=/nonexistent exec %s /.blixard/tools/lib/mkfs.ext4 "$@"\n' "$loader" |
        install /dev/stdin "$tools/mkfs.ext4"
    mkdir "$tools/modules"
    [[ -f $MODULES/modules.dep ]] || return 0
    { grep -E "^[^:]*($CONTAINER_MODULES)" "$MODULES/modules.dep" || true; } | tr -s ': ' '\n' | sort -u >"$WORK/modules"
    (cd "$MODULES" && xargs cp -L --parents --no-preserve=mode -t "$tools/modules" modules.* <"$WORK/modules")
    # BusyBox cannot read zstd.
    if grep -q '\.zst$' "$WORK/modules"; then
        require zstd zstd
        zstd -qdr --rm "$tools/modules/kernel"
        busybox sed -i 's/\.zst//g' "$tools/modules/modules.dep"
    fi
}

make_disk() {
    local applet inodes size_mib=64
    mkdir -p "$ROOT"/{bin,dev,etc,home,mnt,proc,root,run,sys,tmp,usr/bin,usr/local/bin,var/log,var/tmp}
    chmod 1777 "$ROOT"/{tmp,var/tmp}
    chmod 700 "$ROOT/root"
    install "$BUSYBOX" "$ROOT/bin/busybox"
    for applet in $(busybox --list | grep -vx busybox); do ln -s busybox "$ROOT/bin/$applet"; done
    ln -s /bin/env "$ROOT/usr/bin/env"
    ln -s /run "$ROOT/var/run"
    ln -s /proc/mounts "$ROOT/etc/mtab"
    printf 'root:x:0:0:root:/root:/bin/sh\nnobody:x:65534:65534:nobody:/:/bin/false\n' >"$ROOT/etc/passwd"
    printf 'root:x:0:\ntty:x:5:\nnogroup:x:65534:\n' >"$ROOT/etc/group"
    if [[ $FLAVOR == base ]]; then
        add_tools
    elif [[ $FLAVOR == sandbox ]]; then
        # shellcheck source=/dev/null # sandbox.sh is checked separately.
        source "$SCRIPTS/sandbox.sh"
        add_runtime sandbox
        # Last, to keep the tools' private libraries out of the loader's cache.
        add_tools
    else
        # shellcheck source=/dev/null # runtime.sh is checked separately.
        source "$SCRIPTS/runtime.sh"
        add_runtime "$FLAVOR"
    fi
    # After the runtime, whose store paths may have a symlink where this would create a directory.
    add_program mkfs.ext4 "$ROOT"
    # Counts 4 KiB blocks, because du reports less on a filesystem that compresses.
    size_mib=$((size_mib + $(find "$ROOT" -printf '%s\n' | busybox awk '{ n += int($1 / 4096) + 1 } END { print int(n / 256) }')))
    inodes=$((size_mib * 128 + $(find "$ROOT" | wc -l)))
    # Growing keeps the journal size and the inodes per block group, so both are chosen for a larger disk.
    truncate -s "${size_mib}M" "$WORK/disk"
    mkfs.ext4 -q -F -b 4096 -I 256 -N "$inodes" -J size=16 -m 0 -E root_owner=0:0,no_copy_xattrs -d "$ROOT" "$WORK/disk"
    find "$ROOT" -printf 'set_inode_field "/%P" uid 0\nset_inode_field "/%P" gid 0\n' |
        debugfs -w -f - "$WORK/disk" &>/dev/null || fail "debugfs could not make root the owner of the image's files"
    [[ $FLAVOR != sandbox ]] || set_sandbox_permissions "$WORK/disk"
}

[[ $# -eq 4 || $# -eq 5 ]] || fail "usage: build.sh KERNEL_FILE MODULES_DIR AGENT_BINARY OUT_DIR [FLAVOR]"
KERNEL="$1" MODULES="$2" AGENT="$3" OUT="$4" FLAVOR="${5:-base}" SCRIPTS="$(dirname "$0")"
[[ $FLAVOR =~ ^(base|sandbox|provided|python|nodejs|nix)$ ]] || fail "unknown flavor $FLAVOR: use base, sandbox, provided, python, nodejs or nix"
if [[ -n ${BLIXARD_IMAGES:-} && -d $BLIXARD_IMAGES/$FLAVOR && -z ${BLIXARD_GUEST_KERNEL:-} ]]; then
    mkdir -p "$OUT"
    exec cp --sparse=always --no-preserve=mode "$BLIXARD_IMAGES/$FLAVOR"/{kernel,initrd,disk} "$OUT"
fi
for file in "$KERNEL" "$AGENT"; do [[ -f $file && -r $file ]] || fail "cannot read the file $file"; done
for tool in mkfs.ext4 resize2fs debugfs; do require "$tool" e2fsprogs; done
require busybox busybox-static
require ldd libc-bin
BUSYBOX="$(command -v busybox)"
[[ "$(ldd "$BUSYBOX" 2>&1)" != *'=>'* ]] || fail "$BUSYBOX is dynamically linked: install a static one (Debian: busybox-static)"
[[ "$(ldd "$AGENT" 2>&1)" != *'=>'* ]] || fail "$AGENT is dynamically linked: the guest agent must be a static binary"

WORK="$(mktemp -d)"
trap 'rm -rf "$WORK"' EXIT
INITRD="$WORK/initrd-root" ROOT="$WORK/disk-root"
make_initrd
make_disk
install -D -m 644 "$KERNEL" "$OUT/kernel"
cp --sparse=always "$WORK"/{initrd,disk} "$OUT"
