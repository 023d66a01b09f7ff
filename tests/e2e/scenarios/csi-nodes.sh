# shellcheck shell=bash
# Nodes for the CSI scenarios. Source it first, instead of cluster.sh. A node is an emulated guest at 192.0.2.N, because the
# host may lack NBD and ublk, and because kubelet and Nomad change kernel-wide settings.
# shellcheck disable=SC2016 # The guests expand these variables.
# shellcheck source=tests/e2e/scenarios/cluster.sh
. "$(dirname "${BASH_SOURCE[0]}")/cluster.sh"
TARGET=$(realpath "${CARGO_TARGET_DIR:-$SOURCE/target}")
KERNEL=$TARGET/guest-kernel-newest
PORT=10810
export GLIDEFS_API_TOKEN=${GLIDEFS_API_TOKEN:-scenario} HOME=$WORK
# Every node gets this directory over its root, and runs /opt/*.start with its number in $N.
mkdir -p files/opt
protoc -I "$SOURCE/glidefs/csi/proto" -o csi.descriptors csi.proto
start_s3

# add_program NAME...: copies programs of this host, with their libraries, into the nodes.
add_program() {
    local name library
    for name; do
        install -DT "$(command -v "$name")" "files/usr/bin/$name"
        for library in $(ldd "files/usr/bin/$name" | grep -oP '\s\K/\S+(?= \()'); do install -D "$library" "files$library"; done
    done
}

# boot N [IMAGE]: starts a node with a disk for its cache. Without an image, it runs from its initramfs.
boot() {
    local module disks=()
    mkdir -p "n$1/logs"
    if [[ ! -e initrd ]]; then
        mkdir -p initramfs/{dev,new}
        cat >files/opt/init <<'END'
export PATH=/usr/bin:/usr/sbin:/box/tools HOME=/tmp NO_COLOR=1
/busybox mkdir -p /proc /sys /dev /run /tmp /etc /var/log /var/lib/glidefs /box/tools /bin
/busybox --install -s /box/tools
[ -e /bin/sh ] || ln -s /busybox /bin/sh
mount -t proc proc /proc; mount -t sysfs sys /sys; mount -t devtmpfs dev /dev; mount -t tmpfs run /run
mount -t cgroup2 cgroup /sys/fs/cgroup; mount --make-rshared /; mount -t ext4 /dev/vda /var/lib/glidefs
hostname n$N; echo 127.0.0.1 localhost n$N >/etc/hosts; : >/etc/resolv.conf; printf '%032d\n' $N >/etc/machine-id
ip link set lo up; ip address add 192.0.2.$N/24 dev eth0; ip link set eth0 up
for script in /opt/*.start; do sh $script >/dev/console 2>&1 & done
exec socat TCP-LISTEN:23,fork EXEC:sh,stderr
END
        cp "$(command -v busybox)" files/
        printf '%s\n' '#!/busybox sh' '/busybox mount -t devtmpfs dev /dev' >initramfs/init
        for module in failover net_failover virtio_net virtio_blk virtio-rng crc32c_generic libcrc32c xfs overlay loop dm-mod nbd ublk_drv; do
            find "$KERNEL/modules" -name "$module.ko" -exec cp {} initramfs \;
            [[ ! -e initramfs/$module.ko ]] || echo "/busybox insmod /$module.ko" >>initramfs/init
        done
        # runc cannot leave an initramfs.
        echo 'if [ -b /dev/vdb ]; then /busybox mount -t ext4 -o noinit_itable /dev/vdb /new; else /busybox mount -t tmpfs root /new; fi
            /busybox cp -a /files/. /new/; exec /busybox switch_root /new /busybox sh /opt/init' >>initramfs/init
        chmod +x initramfs/init
        cp -al files files/busybox initramfs/
        (cd initramfs && find . | busybox cpio -o -H newc 2>/dev/null) >initrd
    fi
    [[ -e n$1/cache.img ]] || mkfs.ext4 -q "n$1/cache.img" 4G >/dev/null
    [[ -z ${2:-} ]] || disks=(-drive "file=$2,format=raw,if=virtio,snapshot=on")
    ip link show "tap$1" &>/dev/null || ip tuntap add "tap$1" mode tap
    ip link set "tap$1" master lan up
    TMPDIR=$WORK qemu-system-x86_64 -accel tcg -cpu Nehalem -M q35 -m "${MEMORY:-1024}" -nodefaults -display none -no-reboot \
        -daemonize -pidfile "n$1/qemu.pid" -serial "file:n$1/logs/console.log" -kernel "$KERNEL/vmlinuz" -initrd initrd \
        -append "console=ttyS0 quiet panic=-1 mitigations=off tsc=reliable no_timer_check cryptomgr.notests init_on_alloc=0 N=$1" \
        -drive "file=n$1/cache.img,format=raw,if=virtio,cache=unsafe" "${disks[@]}" -device virtio-rng-pci \
        -netdev "tap,id=n,ifname=tap$1,script=no,downscript=no" -device "virtio-net-pci,netdev=n,romfile=,mac=52:54:00:00:00:0$1"
}

destroy() { kill -KILL "$(cat "n$1/qemu.pid")"; }

# node N SCRIPT: runs a shell script on a node, and returns its exit code.
node() {
    local shell line output=''
    exec {shell}<>"/dev/tcp/192.0.2.$1/23" || return
    printf '(set -e\n%s\n) </dev/null; echo "exit status $?"\n' "$2" >&"$shell"
    while IFS= read -r -t "${PATIENCE:-150}" -u "$shell" line && [[ $line != *'exit status '+([0-9]) ]]; do output+=$line$'\n'; done
    exec {shell}>&-
    printf %s "$output${line%exit status *}"
    [[ $line == *'exit status 0' ]]
}

# csi ADDRESS METHOD [JSON]: the field names are those of glidefs/csi/proto/csi.proto.
csi() { /usr/bin/python3 "$SCENARIOS/csi-call.py" "$WORK/csi.descriptors" "$@"; }

# server_config ADDRESS DIRECTORY
server_config() {
    cat <<END
cache = { dir = "$2/cache", disk_size_gb = 1 }
storage.url = "$STORE_URL"
aws = { endpoint = "$S3_ENDPOINT", allow_http = true, access_key_id = "$AWS_ACCESS_KEY_ID", secret_access_key = "$AWS_SECRET_ACCESS_KEY" }
servers.nbd.unix_socket = "$2/nbd.sock"
servers.api.address = "0.0.0.0:$PORT"
servers.api.advertised_host = "$1"
servers.api.token = "$GLIDEFS_API_TOKEN"
END
}

# Runs a server and the controller service natively, at 192.0.2.254. The argument is appended to the server's configuration.
start_controller() {
    mkdir -p n0/logs
    { server_config 192.0.2.254 "$WORK/n0" && echo "${1:-}"; } >n0/glidefs.toml
    export GLIDEFS_API=${GLIDEFS_API:-http://192.0.2.254:$PORT}
    glidefs run -c n0/glidefs.toml &>>n0/logs/glidefs.log &
    start_controller_plugin
}

start_controller_plugin() {
    glidefs-csi --services controller --endpoint "$WORK/csi.sock" --node-id 192.0.2.254 &>>n0/logs/plugin.log &
    # shellcheck disable=SC2034 # For the scenario.
    CONTROLLER=$!
    eventually json_matches .ready.value controller Probe
}

controller() { csi "unix:$WORK/csi.sock" "$@"; }

# A workload for a shell on a node: it appends numbered records to the file $1, and prints each number once it is flushed.
# shellcheck disable=SC2034 # For the scenario.
WRITER='touch $1; n=$(wc -l <$1); while n=$((n + 1)); do echo $n >>$1 && sync $1 || { echo ERROR; exit 1; }; echo $n; sleep 0.1; done'

# advances COMMAND...: the command prints a writer's output. Waits for five more records, and fails if the writer saw an error.
advances() {
    local before
    eventually has_record 1 "$@"
    before=$("$@" | tail -n 1)
    eventually has_record $((before + 5)) "$@"
}

has_record() { [[ $("${@:2}" | tail -n 1) =~ ^[0-9]+$ ]] && ((BASH_REMATCH[0] >= $1)); }

# has_records FILE COUNT: the file has the records 1 to COUNT, in order.
has_records() { cmp <(head -n "$2" "$1") <(seq "$2"); }
