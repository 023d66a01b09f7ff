#!/usr/bin/env bash
# `blixard cluster upgrade` on three nodes, without a reboot of the guest. Needs scripts/guest-image and scripts/newer-qemu.
# With OLD_BIN, the absolute path of an earlier release's binaries, the cluster starts on that release and upgrades from it.
# shellcheck disable=SC2016 # The upgrade step expands these variables.
# shellcheck source=tests/e2e/scenarios/cluster.sh
. "$(dirname "$0")/cluster.sh"
# shellcheck source=tests/e2e/scenarios/remote.sh
. "$SCENARIOS/remote.sh"
PATIENCE=180
# QEMU runs as another user, who may be unable to read the build directory.
cp -rL "$BIN/../newer-qemu" "$BIN/../guest-image" /run

# The guest appends its boot ID to this file on its disk.
boots() { curl -fsS -m 30 192.0.2.1:8000/boots; }
# executables NAME: prints the distinct executables of the processes with this name.
executables() { pgrep -r R,S,D "$1" | xargs -I{} readlink /proc/{}/exe | sort -u; }
prepared_exports() {
    local address token
    read -r address token < <(jq -r '"\(.address) \(.token)"' "n$1/guard.json")
    GLIDEFS_API="http://$address" GLIDEFS_API_TOKEN=$token on "$1" glidefs export list --json | jq -c 'map(select(.role == "prepared").name)'
}

# The upgrade step: installs this build on the node, and adds its argument to the configuration.
install /dev/stdin upgrade-node <<'SH'
#!/bin/bash -eu
node=$BLIXARD_NODE
export BLIXARD_SOCKET="$WORK/$node/blixard.sock" PATH="$WORK/bin-$node:$PATH"
ip netns exec "$node" blixard cluster stop
install "$BIN"/{blixard,blixardd,blixard-guest,glidefs} "bin-$node"
echo "$1" >>"$node.toml"
ip netns exec "$node" blixard cluster init -c "$node.toml"
setting() { sed -n "s/^$1 = \"\(.*\)\"/\1/p" "$node/glidefs.toml"; }
GLIDEFS_API="http://$(setting address)" GLIDEFS_API_TOKEN="$(setting token)" ip netns exec "$node" glidefs upgrade
SH

# installed N ARGUMENT...: runs the CLI that is installed on node N.
installed() { PATH="$WORK/bin-n$1:$PATH" on "$1" blixard "${@:2}"; }

for node in 1 2 3; do
    add_host "$node"
    # Version 0.1.0 refuses these settings.
    sed -i '/^labels\|^network/d' "n$node.toml"
    [[ -z ${OLD_BIN:-} ]] || sed -i '/^cache/d' "n$node.toml"
    install -D -t "bin-n$node" "${OLD_BIN:-$BIN}"/{blixard,blixardd,glidefs}
    [[ -n ${OLD_BIN:-} ]] || echo "$API_CONFIG" >>"n$node.toml"
done
installed 1 cluster init -c n1.toml
for node in 2 3; do
    installed 1 cluster invite >invitation
    installed "$node" cluster join invitation -c "n$node.toml"
done
installed 1 vm create web --kernel /run/guest-image/vmlinuz --initrd /run/guest-image/initrd --memory-mb 128 \
    --disk web:0.1 --port 8000:80
eventually boots
booted=$(boots)

if [[ -n ${OLD_BIN:-} ]]; then
    step 'an earlier release upgrades node by node, through its socket'
    SETTING=$API_CONFIG on 1 blixard cluster upgrade --exec './upgrade-node "$SETTING"' --timeout "$PATIENCE"
    for program in blixardd glidefs; do
        for pid in $(pgrep -r R,S,D -f "$program (--data|run)"); do cmp "/proc/$pid/exe" "$BIN/$program"; done
    done
    eventually prints "$booted" boots
fi
log_in 1 2 3

step 'a migration shows its progress, and can be cancelled'
source=$(field web node)
# Slows only bulk connections, so that Raft is unaffected.
on "${source#n}" nft 'table ip slow { chain out { type filter hook output priority 0; ct bytes > 4000000 limit rate over 1 mbytes/second drop; }; }'
blixard vm migrate web >migrate.log 2>&1 &
migration=$!
eventually grep 'of memory sent' migrate.log
blixard vm migrate web --cancel
exits 1 wait "$migration"
grep cancelled migrate.log
on "${source#n}" nft delete table ip slow
prints "$source" field web node
eventually prints 1 pgrep -c -r R,S,D qemu
prints "$booted" boots
refuses 'not migrating' blixard vm migrate web --cancel
# A disk that stayed prepared on the target would block the upgrade of its GlideFS.
for node in 1 2 3; do PATIENCE=30 eventually prints '[]' prepared_exports "$node"; done

step 'a failed step stops the upgrade at its node'
refuses 'The upgrade stopped at n1' blixard cluster upgrade --exec false
prints '["n1"]' query 'map(select(.is_draining).name)' nodes
blixard cluster drain n1 --undo

step 'the VM moves to a newer QEMU'
"$(executables qemu)" --version
lacks /run/ executables qemu
SETTING='qemu.program = "/run/newer-qemu/qemu"' blixard cluster upgrade --exec './upgrade-node "$SETTING"' --timeout "$PATIENCE"
eventually prints /run/newer-qemu/usr/bin/qemu-system-x86_64 executables qemu
"$(executables qemu)" --version
eventually prints "$booted" boots
prints '[]' query 'map(select(.is_draining))' nodes

step 'an upgrade does not start while a node is down'
kill_node 3
eventually prints '["n3"]' query 'map(select(.is_lost).name)' nodes
refuses 'n3 is down' blixard cluster upgrade --exec false
