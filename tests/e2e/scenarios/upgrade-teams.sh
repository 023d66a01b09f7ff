#!/usr/bin/env bash
# Three nodes with two namespaces and a GitOps source upgrade node by node. No VM restarts, and exports, addresses and DNS
# names stay. OLD_BIN is the absolute path of the binaries to start with (default: this build).
# shellcheck disable=SC2016 # The guests expand these variables.
# shellcheck source=tests/e2e/scenarios/faults.sh
. "$(dirname "$0")/faults.sh"
PATIENCE=150
export XDG_CONFIG_HOME="$WORK/config" GIT_CONFIG_GLOBAL=/dev/null
NODE_CONFIG+=$'\napi.listen = "0.0.0.0:8443"'
OLD_BIN=${OLD_BIN:-$BIN}

old() { "$OLD_BIN/blixard" "$@"; }
# installed N ARGUMENT...: runs the CLI that is installed on node N.
installed() { PATH="$WORK/bin-n$1:$PATH" on "$1" blixard "${@:2}"; }
commit() {
    git -C repo add --all
    git -C repo -c user.name=test -c user.email=test@example.com commit --quiet --message "$1"
}
declare_service() { echo "service = [{ name = '$1', selector.app = 'web', port = 80 }]" >"repo/$1.toml"; }
services() { blixard --context shop --json service list | jq -r 'map(.name) | sort | join(" ")'; }

exports() {
    local node
    for node in 1 2 3; do glidefs_of "$node" export list --json; done | jq -sc 'add | map(.name | select(test("(web|db)$"))) | unique'
}

# identity CLI: prints the values that the upgrade must keep.
identity() {
    local team vm network
    while read -r -u 3 team vm network; do
        "$1" --context "$team" --json vm show "$vm" | jq -c '[.address, .spec.disks]'
        "$1" --context "$team" vm exec "$vm" -- sh -ec "hostname; cat /proc/sys/kernel/random/boot_id /sys/block/vda/serial /note
            nc $vm.$network.internal 80; nc $team.$network.internal 80" || return
    done 3<<<$'shop web front\nlab db back'
    exports
}

install /dev/stdin upgrade-node <<'SH'
#!/bin/bash -eu
node=$BLIXARD_NODE
export BLIXARD_SOCKET="$WORK/$node/blixard.sock" PATH="$WORK/bin-$node:$PATH"
ip netns exec "$node" blixard cluster stop
install "$BIN"/{blixard,blixardd,blixard-guest,glidefs} "bin-$node"
ip netns exec "$node" blixard cluster init -c "$node.toml"
SH

step 'two teams on the earlier build'
for node in 1 2 3; do
    add_host "$node"
    # Versions before 0.4.0 refuse this setting.
    [[ $OLD_BIN == "$BIN" ]] || sed -i '/^cache/d' "n$node.toml"
    install -D -t "bin-n$node" "$OLD_BIN"/{blixard,blixardd,blixard-guest,glidefs}
done
installed 1 cluster init -c n1.toml
for node in 2 3; do
    old cluster invite >invitation
    installed "$node" cluster join invitation -c "n$node.toml"
done
BLIXARD_GUEST_KERNEL=${BLIXARD_GUEST_KERNEL:-$BIN/../guest-kernel} old image import base builtin:base
for team in shop lab; do
    old namespace create "$team" --vms 3 --storage 10G
    old token create "$team" --role operator --namespace "$team" | old login 192.0.2.2:8443 --ca n2/api.crt --name "$team"
done
git init --quiet repo
cat >repo/web.toml <<'TOML'
network = [{ name = "front" }]

[[vm]]
name = "web"
image = "base"
memory_mb = 128
network = "front"
labels.app = "web"
command = ["nc", "-ll", "-p", "80", "-e", "hostname"]
TOML
declare_service shop
declare_service extra
commit 'Add the site'
old --namespace shop gitops add site "$WORK/repo" --prune --self-heal --interval 5
old --context lab network create back
old --context lab service create lab --selector app=db --port 80
old --context lab vm create db --image base --memory 128 --network back --label app=db -- nc -ll -p 80 -e hostname
for vm in web db; do eventually old vm exec "$vm" -- sh -ec 'hostname >/note; sync'; done
eventually identity old
json_matches 'length == 2' exports
before=$(identity old)

for node in 1 2 3; do
    step "node $node upgrades"
    blixard cluster upgrade "n$node" --exec ./upgrade-node --timeout "$PATIENCE"
    glidefs_of "$node" upgrade
    cmp "/proc/$(pgrep -f "blixardd --data $WORK/n$node ")/exe" "$BIN/blixardd"
    for cli in old blixard; do eventually prints "$before" identity "$cli"; done
    declare_service "after-$node"
    commit 'Add a service'
    eventually blixard gitops sync site
done

step 'the other team can use the same names'
eventually blixard --context lab network create front
blixard --context lab service create shop --selector app=web --port 80
refuses 'already exists' blixard --context lab vm create db --image base

step 'the source still owns and prunes its resources'
blixard --context shop diff -f repo
refuses 'source `site`' blixard --context shop apply -f repo --source other
rm repo/extra.toml
commit 'Remove a service'
blixard --context shop gitops sync site
prints 'after-1 after-2 after-3 shop' services
prints "$before" identity blixard
step passed
