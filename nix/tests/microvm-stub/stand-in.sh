#!/usr/bin/env bash
# Builds the parts of a guest that has the shape of a microvm.nix system, from the host's systemd and BusyBox.
# Usage: stand-in.sh system|disk|initrd. stand-in.nix sets the other variables.
# shellcheck disable=SC2154
set -euo pipefail

# ROOT PATH...: copies files to the same place below /usr, with their libraries.
add() {
    local path
    for path in "${@:2}" $(ldd "${@:2}" 2>/dev/null | grep -F '(0x' | grep -o '/[^ :]*' | sort -u); do
        install -D "$path" "$1/usr${path#/usr}"
    done
}

# NAME SECTION LINE...
unit() { printf '%s\n' '[Unit]' DefaultDependencies=no "${@:2}" >"$out/etc/systemd/system/$1"; }

build_system() {
    local name units=$out/etc/systemd/system
    mkdir -p "$units/sysinit.target.wants" "$out"/etc/{systemd/network,acpi/PWRF} "$out"/usr/{bin,sbin,lib/systemd/system}
    add "$out" /lib/systemd/systemd{,-journald,-networkd,-shutdown} /bin/{udevadm,systemctl,busybox} /usr/bin/install /sbin/mkfs.ext4
    [[ ! -e /lib/systemd/systemd-executor ]] || add "$out" /lib/systemd/systemd-executor
    add "$out" /lib/udev/rules.d/{60-persistent-storage,99-systemd}.rules
    ln -s ../../bin/udevadm "$out/usr/lib/systemd/systemd-udevd"
    for name in $(busybox --list); do [[ -e $out/usr/bin/$name ]] || ln -s busybox "$out/usr/bin/$name"; done
    cp /lib/systemd/system/{{sysinit,basic,multi-user,shutdown,umount,final,poweroff}.target,systemd-{poweroff.service,journald.socket}} \
        "$out/usr/lib/systemd/system"
    ln -s multi-user.target "$out/usr/lib/systemd/system/default.target"
    printf 'root:x:0:0::/:/bin/sh\nsystemd-network:x:998:998::/:/bin/false\n' >"$out/etc/passwd"
    printf 'root:x:0:\nsystemd-network:x:998:\n' >"$out/etc/group"
    echo ID=stand-in >"$out/etc/os-release"
    echo "$hostName" >"$out/etc/hostname"
    printf '#!/bin/sh\nsystemctl poweroff\n' | install /dev/stdin "$out/etc/acpi/PWRF/00000080"

    unit systemd-journald.service Requires=systemd-journald.socket '[Service]' ExecStart=/lib/systemd/systemd-journald
    unit udev.service '[Service]' Type=notify ExecStart=/lib/systemd/systemd-udevd 'ExecStartPost=udevadm trigger -s block -s net'
    unit networkd.service After=udev.service '[Service]' ExecStart=/lib/systemd/systemd-networkd
    unit acpid.service '[Service]' 'ExecStart=acpid -f -c /etc/acpi -l /dev/null -p /run/acpid.pid'
    ln -s ../{systemd-journald,udev,networkd,acpid}.service "$units/sysinit.target.wants"
    cd "$out/etc/systemd"
    eval "$writeUnits"
    printf '#!/usr/bin/sh\ncp -R %s/etc/. /etc\nchmod -R u+w /etc\nexec /lib/systemd/systemd\n' "$out" | install /dev/stdin "$out/init"
}

build_disk() {
    mkdir store
    cp -a "$toplevel" store
    # Versions before 1.6 cannot set the label.
    # shellcheck disable=SC2086 # It is a list.
    mkfs.erofs --quiet $flags -T 0 --all-root -E nosbcrc "$out" store
    printf nix-store | dd of="$out" bs=1 seek=1088 conv=notrunc status=none
}

# Appends to the initrd of the `base` image, which has BusyBox and the virtio drivers.
build_initrd() {
    local path
    mkdir -p root/{modules,usr/bin}
    add root /usr/bin/cmp /sbin/mkfs.ext4
    ln -s ../sbin/mkfs.ext4 root/usr/bin
    cp -a root/usr/lib* root
    for path in $(grep -m1 /erofs.ko "$modules/modules.dep" | tr -s ': ' '\n' | tac); do
        cp "$modules/$path" root/modules
        echo "${path##*/}" >>root/modules/more
    done
    install /dev/stdin root/init <<END
#!/blixard/busybox sh
set -e
export PATH=/bin
/blixard/busybox --install -s /bin
mount -t devtmpfs devtmpfs /dev
mount -t proc proc /proc
mount -t sysfs sysfs /sys
for module in \$(cat /modules/order /modules/more); do insmod "/modules/\$module" || true; done
$formatVolumes
mount -t tmpfs -o mode=755 rootfs /root
cd /root
mkdir -p dev etc nix/store proc run sys tmp var
[ "\$(dd if=/dev/vda bs=1 skip=1088 count=9 2>/dev/null)" = nix-store ]
mount -t erofs -o ro /dev/vda nix/store
$mountVolumes
init=\$(tr ' ' '\n' </proc/cmdline | sed -n 's/^init=//p')
ln -s "\${init%/*}/usr" usr/bin usr/sbin usr/lib usr/lib64 .
exec switch_root /root "\$init"
END
    { cat "$baseInitrd" && (cd root && find . | busybox cpio -o -H newc -R 0:0); } >"$out"
}

"build_$1"
