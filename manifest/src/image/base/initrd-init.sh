#!/blixard/busybox sh
# shellcheck shell=dash
# The initrd's /init: mounts the ext4 filesystem on /dev/vda, which may be empty, fills /run/blixard and runs init.sh there.
export PATH=/bin:/sbin

fail() {
    echo "blixard: $1; powering off"
    poweroff -f
}

# Sets $disk to the CIDATA disk. Some hypervisors give it no serial, but it is always the last disk.
find_seed() {
    local path serial
    for path in /sys/block/vd? /sys/block/vd??; do
        [ -e "$path" ] || continue
        disk=/dev/${path##*/} serial=
        read -r serial 2>/dev/null <"$path/serial"
        [ "$serial" = cidata ] && return
    done
    # In a FAT boot sector, the filesystem type follows the label.
    head -c 90 "$disk" | grep -q 'CIDATA *FAT'
}

/blixard/busybox --install -s /bin
mount -t devtmpfs devtmpfs /dev
mount -t proc proc /proc
mount -t sysfs sysfs /sys
while read -r module; do insmod "/modules/$module"; done </modules/order

# noinit_itable: zeroing unused inode tables would add 1.6% of the disk's size in writes to every new VM.
mount -t ext4 -o noinit_itable /dev/vda /root || fail "cannot mount /dev/vda as ext4"
# Mounting has replayed the journal. An offline resize would require e2fsck after a crash or a fork.
resize2fs /dev/vda >/resize.log 2>&1 || cat /resize.log

cd /root || exit
# Until switch_root, an absolute symlink would resolve inside the initrd.
for directory in dev proc sys run run/blixard; do
    if [ -L $directory ] || [ -f $directory ]; then rm $directory; fi
    [ -d $directory ] || mkdir $directory
done
# An OCI image keeps its own /run, which may have directories for the workload.
[ -e .blixard/config.json ] || { mount -t tmpfs -o mode=755 tmpfs run && mkdir run/blixard; }
mount -t tmpfs -o mode=755 blixard run/blixard || fail "cannot mount /run/blixard"
cp -a /blixard/. run/blixard || fail "not enough memory for the guest agent"

if find_seed; then
    mount -t vfat -o ro,umask=077 "$disk" /seed || fail "cannot mount the CIDATA disk"
    set --
    for file in /seed/hostname /seed/user-data /seed/process.json /seed/mounts.json /seed/shares; do [ -f $file ] && set -- "$@" $file; done
    [ $# -eq 0 ] || cp "$@" run/blixard
    if [ -d /seed/secrets ]; then
        if [ -L run/secrets ] || [ -f run/secrets ]; then rm run/secrets; fi
        { mkdir -p run/secrets && mount -t tmpfs -o mode=755,nosuid,nodev,noexec secrets run/secrets; } || fail "cannot mount /run/secrets"
        { cp /seed/secrets/* run/secrets && chmod 400 run/secrets/* && : >run/blixard/has-secrets; } || fail "cannot copy the secret files"
    fi
    umount /seed
fi

mkdir /dev/pts /dev/shm /dev/virtio-ports
mount -t devpts -o gid=5,mode=620,ptmxmode=666 devpts /dev/pts
mount -t tmpfs -o nosuid,nodev shm /dev/shm
ln -s /proc/self/fd /dev/fd
ln -s /proc/self/fd/0 /dev/stdin
ln -s /proc/self/fd/1 /dev/stdout
ln -s /proc/self/fd/2 /dev/stderr
for port in /sys/class/virtio-ports/*; do
    [ -e "$port/name" ] && read -r name <"$port/name" && ln -s "../${port##*/}" "/dev/virtio-ports/$name"
done
for directory in dev sys proc; do mount -o move /$directory $directory; done
# Reopens the console on devtmpfs, so that /dev/stdout does not lead to the initrd's deleted device node.
exec /blixard/busybox switch_root -c /dev/console /root /run/blixard/init.sh
