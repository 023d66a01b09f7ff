#!/usr/bin/env bash
# The Debian packages and their units under systemd. Node 1 is a systemd-nspawn container, whose root is an overlay.
# shellcheck disable=SC2016 # Inner shells expand these.
# systemd needs cgroups, so a run by hand also gets private ones.
[[ -v TEST_SANDBOX || -v WANTS_SANDBOX ]] || WANTS_SANDBOX=1 exec "$(dirname "$0")/../../../scripts/test-sandbox" "$(realpath "$0")"
# shellcheck source=tests/e2e/scenarios/faults.sh
. "$(dirname "$0")/faults.sh"
# shellcheck source=tests/e2e/scenarios/flake.sh
. "$SCENARIOS/flake.sh"
# shellcheck source=tests/e2e/scenarios/overlay-root.sh
. "$SCENARIOS/overlay-root.sh"
UNITS=$ROOT/etc/systemd/system
DISK='nbd+unix:///disk?socket=/run/glidefs/nbd.sock'

inside() { nsenter --all --target "$(pgrep -ox systemd)" env -i HOME=/root PATH=/usr/sbin:/usr/bin "$@"; }
main_pid() { inside systemctl show --value --property MainPID "$1"; }
boot_ids() { boot_id plain && boot_id runner; }
is_draining() { blixard --json nodes | jq '.[] | select(.name == "n1").is_draining'; }

prepare_container() {
    make_root
    # None of the host's services, mounts or logins.
    rm -rf "${UNITS:?}"/* "$ROOT"/etc/{fstab,crypttab,rc?.d}
    ln -s /dev/null "$UNITS/console-getty.service"
    systemd-id128 new >"$ROOT/etc/machine-id"
    mkdir -p "$ROOT"/{etc/{blixard,glidefs,nix},var/{lib/blixard,log/journal}} "$UNITS/blixardd.service.d"
    printf '[Service]\nStandardOutput=append:/var/lib/blixard/blixardd.log\n' >"$UNITS/blixardd.service.d/log.conf"
    printf '[Service]\nStandardOutput=append:/var/lib/blixard/standalone.log\n' | install -Dm 644 /dev/stdin "$UNITS/glidefs.service.d/log.conf"
    # As on a real host, the network goes down before systemd kills the remaining processes.
    cat >"$UNITS/link.service" <<END
[Unit]
Before=network.target network-online.target
[Service]
Type=oneshot
RemainAfterExit=yes
ExecStart=ip link set eth0 up
ExecStop=ip link set eth0 down
[Install]
WantedBy=network-online.target
END
    systemctl --quiet --root "$ROOT" enable link
    add_host 1
    grep -v ^data_dir n1.toml | cat - <(grep ^data_dir "$SOURCE/packaging/blixard.toml") >"$ROOT/etc/blixard.toml"
    sed "s|file:///var/lib/glidefs/store|$STORE_URL-standalone|" "$SOURCE/packaging/glidefs.toml" >"$ROOT/etc/glidefs/glidefs.toml"
    env | grep ^AWS_ | tee "$ROOT/etc/glidefs/environment" >"$ROOT/etc/blixard/environment"
    grep -v registry nix.conf >"$ROOT/etc/nix/nix.conf"
    # A copy, because systemd may change its mode.
    cp -a /dev/fuse /run/fuse
    mkdir -p /nix nix
    mount --bind nix /nix
}

boot() {
    local tree=/sys/fs/cgroup
    [[ -e $tree/cgroup.procs ]] || tree+=/unified
    (
        echo "$BASHPID" >"$(mktemp -d "$tree/boot.XXXXXX")/cgroup.procs"
        # systemd-nspawn takes the cgroup of PID 1 for the root.
        SYSTEMD_NSPAWN_API_VFS_WRITABLE=network exec unshare --cgroup --pid --fork --mount-proc \
            sh -c 'umount -l /sys/fs/cgroup && mount -t cgroup2 cgroup2 /sys/fs/cgroup && exec "$@"' sh \
            systemd-nspawn --boot --directory "$ROOT" --register=no --keep-unit --link-journal=no --resolv-conf=off \
            --network-namespace-path /run/netns/n1 --capability CAP_NET_ADMIN --bind /nix --bind /run/fuse:/dev/fuse
    ) &>>container.log &
    container=$!
    eventually inside systemctl is-active multi-user.target
}

shut_down() {
    inside systemctl poweroff --no-block || true
    eventually test ! -e "/proc/$container"
    wait "$container"
}

# survives COMMAND...: both guests keep running, and can still write.
survives() {
    local before vm
    before=$(boot_ids)
    "$@"
    eventually prints "$before" boot_ids
    for vm in plain runner; do guest "$vm" 'date >/written; sync'; done
    prints false is_draining
}

# Installs the same programs under a higher version.
upgrade() {
    local server name
    server=$(main_pid glidefs)
    for name in glidefs blixard; do dpkg-deb --raw-extract "$ROOT/root/dist/$name"_*.deb "deb-$name"; done
    sed -i -E 's/(^Version: |glidefs \(= )/&1:/' deb-*/DEBIAN/control
    for name in glidefs blixard; do dpkg-deb --build "deb-$name" "$ROOT/root/$name.deb"; done
    inside dpkg --install /root/{glidefs,blixard}.deb
    inside systemctl restart blixardd
    inside glidefs upgrade
    glidefs_of 1 upgrade
    prints "$server" main_pid glidefs
}

api_status() { inside curl -so /dev/null -w '%{http_code}' http://127.0.0.1:8080/api/exports; }

# The unit creates a missing token, as it must for a tarball. A configuration without a token keeps its open API.
check_token() {
    local config=/etc/glidefs/glidefs.toml
    inside sed -i.sample /^token_file/d "$config"
    inside sh -ec 'dpkg --install /root/dist/glidefs_*.deb; systemctl restart glidefs; systemctl reload glidefs'
    prints 200 api_status
    inside mv "$config.sample" "$config"
    inside sh -ec 'rm /etc/glidefs/token; systemctl restart glidefs; systemctl reload glidefs'
    prints 401 api_status
    inside glidefs status
}

check_restart() {
    survives inside systemctl restart blixardd
    survives inside systemctl daemon-reexec
}

check_crash() { survives inside systemctl kill --kill-who=main --signal=KILL blixardd; }

check_upgrade() { survives upgrade; }

# Debian's nftables.service flushes the whole ruleset.
check_firewall() {
    local before
    before=$(inside sh -c 'nft list tables | grep blixard | sort')
    inside systemctl restart nftables
    eventually prints "$before" inside sh -c 'nft list tables | grep blixard | sort'
}

# On the only node, the guests shut down cleanly and return with the host.
check_reboot() {
    local vm
    inside qemu-io -f raw -c 'write -P 0x5a 0 1M' "$DISK"
    for vm in plain runner; do guest "$vm" 'echo unflushed >/reboot'; done
    shut_down
    rm -r "$ROOT/var/lib/glidefs/cache"
    boot
    for vm in plain runner; do eventually prints unflushed guest "$vm" 'cat /reboot'; done
    inside qemu-io -f raw -c 'read -P 0x5a 0 1M' "$DISK"
}

check_cluster() {
    local before
    for node in 2 3; do join_node "$node"; done
    eventually json_matches 'all(.role != "listens")' blixard --json nodes
    survives inside systemctl restart blixardd
    before=$(boot_id plain)
    guest runner 'echo unflushed >/moved'
    shut_down
    ask 2
    eventually prints "$before" boot_id plain
    eventually prints unflushed guest runner 'cat /moved'
    boot
    eventually prints false is_draining
    blixard vm stop runner

    step "an operator's drain outlasts a reboot"
    blixard cluster drain n1
    shut_down
    boot
    ask 1
    eventually is_healthy
    prints true is_draining
    blixard cluster drain n1 --undo

    step 'without a quorum, a shutdown still publishes the flushed writes'
    blixard vm migrate plain --to n1
    guest plain 'echo flushed >/alone; sync'
    power_off 2 3
    truncate -s 0 n1/glidefs.log
    PATIENCE=80 shut_down
    grep 'drained and detached.*export=plain' n1/glidefs.log
}

step 'install and enable'
start_s3
prepare_container
export DPKG_DEB_COMPRESSOR_TYPE=none
CARGO_TARGET_DIR="$ROOT/root" "$SOURCE/scripts/package" --bin-dir "$BIN"
boot
inside sh -c 'dpkg --install /root/dist/*.deb'
prints '' inside sh -c 'systemd-analyze verify --man=no blixardd.service glidefs.service 2>&1'
inside systemctl enable --now glidefs blixardd
inside glidefs export create disk 1
eventually shows ready blixard nodes
inside blixard vm create plain --image base --memory 128
in_flake blixard vm create runner --flake .#web
eventually boot_ids
grep -q 'machine.slice/.*scope/runner$' "/proc/$(pgrep -n qemu-system)/cgroup"
run_steps token restart crash upgrade firewall reboot cluster
