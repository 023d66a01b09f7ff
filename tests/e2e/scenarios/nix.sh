#!/usr/bin/env bash
# VMs from microvm.nix flakes, on two nodes with separate Nix stores. Nix is real; nixpkgs and microvm.nix are stubs.
# shellcheck disable=SC2016 # The tests need literal dollar signs.
# The store is S3. The argument `long` adds a GlideFS crash, the guard's freezer and the pruning of the cache.
# shellcheck source=tests/e2e/scenarios/faults.sh
. "$(dirname "$0")/faults.sh"
# shellcheck source=tests/e2e/scenarios/flake.sh
. "$SCENARIOS/flake.sh"

# The host's /nix is only a mount point. Removing it afterwards would unmount the stores of a concurrent run.
mkdir -p /nix nix1 nix2
mount --bind nix1 /nix
# Replaces the function of cluster.sh. `ip netns exec` gives each command its own mount namespace, without cgroups.
mkdir /run/cgroups
mount --rbind /sys/fs/cgroup /run/cgroups
on() {
    BLIXARD_SOCKET="$WORK/n$1/blixard.sock" ip netns exec "n$1" \
        sh -c 'mount --bind "$0" /nix && mount --rbind /run/cgroups /sys/fs/cgroup && exec "$@"' "$WORK/nix$1" "${@:2}"
}

step 'a VM from a flake'
start_cluster 2
in_flake blixard apply --dry-run -f blixard.toml
blixard cluster drain n2
in_flake blixard vm create web --flake .#web
blixard cluster drain n2 --undo
blixard describe web | grep 'because the flake has `microvm.preStart`'
prints n1 field web node
prints 2 field web spec.cpus
prints 192 field web spec.memory_mb
prints web-data field web 'spec.disks[0].name'
prints default field web settings.network
runner=$(field web settings.runner)
test -x "$runner/bin/microvm-run"
guest web "ip address show eth0 | grep -F 'inet $(field web address)/'"
guest web 'echo kept >/file; sync'
uid=$(ps -o uid= -p "$(pgrep -n qemu-system)")
((uid != 0)) || fail 'the hypervisor runs as root'
# GlideFS names the export's client when it refuses a second one.
disk=$(jq -r '"nbd+unix:///\(.disks[0].export)?socket=\(.nbd_socket)"' n1/runners/web.*/launch.json)
connects_as_vm() { refuses "of user $((uid));" qemu-io -f raw -c 'read 0 512' "$disk"; }
connects_as_vm
if [[ ${1:-} == long ]]; then
    kill -KILL "$(pgrep -f "glidefs run -c $WORK/n1/")"
    guest web 'echo again | dd of=/reconnected conv=fsync'
    connects_as_vm
fi

step 'waking on a node that lacks the runner'
on 2 test ! -e "$runner"
hash=${runner#/nix/store/}
narinfo="store/nix-cache/${hash%%-*}.narinfo"
test -s "$narinfo"
blixard vm sleep web
blixard cluster drain n1
blixard vm start web
prints n2 field web node
prints kept guest web 'cat /file'
# Nix also keeps the paths that running processes use, so surviving a collection does not prove that there is a root.
on 2 nix-store --query --roots "$runner" | grep -v -e '^/proc/' -e '^{'
on 2 nix-store --gc
on 2 test -x "$runner/bin/microvm-run"

step 'a rotation revokes the signing keys'
cp "$narinfo" old.narinfo
blixard cluster rotate-ca
eventually grep -E '^Sig: blixard-[0-9]+-r1:' "$narinfo"
eventually lacks 'Nix signing keys' blixard doctor
blixard vm sleep web
blixard cluster drain n1 --undo
blixard cluster drain n2
eventually on 1 nix-store --delete "$runner"
cp "$narinfo" new.narinfo && cp old.narinfo "$narinfo"
blixard vm start web --no-wait
eventually shows 'because it lacks a' blixard describe web
cp new.narinfo "$narinfo"
blixard vm sleep web
blixard vm start web
prints n1 field web node
blixard vm sleep web
blixard cluster drain n2 --undo
blixard cluster drain n1
blixard vm start web
prints kept guest web 'cat /file'

step 'refused flakes'
refuses 'at most one network interface' in_flake blixard vm create router --flake .#router
refuses 'need the guest agent' in_flake blixard vm create user --flake .#user --port 8080:80
refuses '--allow-host-paths' in_flake blixard vm create shared --flake .#shared
in_flake blixard vm create shared --flake .#shared --allow-host-paths --dry-run
refuses 'install Nix' in_flake PATH="$BIN" blixard vm create other --flake .#web

step 'export-flake keeps text as text'
text=$'${throw "evaluated"} \'\' \\n %h $HOME $(false) `false` "@VM@" é\r\n\tend\\'
blixard vm create plain --kernel "$WORK/flake/kernel" --memory 128 --no-wait --env "TEXT=$text" -- printenv TEXT
blixard vm export-flake plain >exported.nix
nix eval --raw -f "$SOURCE/nix/tests/exported.nix" --apply 'load: (load ./exported.nix).plain.config.systemd.services.workload.script' >workload
prints "$text" bash workload

step 'the exported flake and the templates lock'
# use_stubs FLAKE: replaces the inputs that are on GitHub.
use_stubs() { sed -i -E "s#github:[^/]+/(nixpkgs|microvm)[^\"]*#path:$SOURCE/nix/tests/\1-stub#" "$1/flake.nix"; }
# locks FLAKE
locks() {
    use_stubs "$1"
    nix flake lock "path:$WORK/$1"
    prints "$WORK/source" jq -r .nodes.blixard.original.path "$1/flake.lock"
}
mkdir source exported
cp -r "$SOURCE"/{flake.nix,nix} source
use_stubs source
blixard vm export-flake plain 2>&1 >/dev/null | grep 'Replace BLIXARD_URL'
nix registry add blixard "path:$WORK/source"
blixard vm export-flake plain >exported/flake.nix
locks exported
for template in vm cluster; do nix flake new -t "blixard#$template" "from-$template"; done
sed -i "s|BLIXARD_URL|path:$WORK/source|" from-cluster/flake.nix
locks from-cluster
use_stubs from-vm
nix flake lock "path:$WORK/from-vm"

step 'resources in a Nix file'
echo '{ network = map (name: { inherit name; }) [ "a" ]; }' >cluster.nix
blixard apply -f cluster.nix
blixard network list | grep -w '^a'
printf '{\n  network = missing;\n}\n' >broken.nix
refuses 'broken.nix:2' blixard apply -f broken.nix
refuses 'install Nix' env PATH="$BIN" blixard apply -f cluster.nix
[[ ${1:-} == long ]] || exit 0

step 'a runner cannot undo its pause'
hypervisor=$(ip netns pids n2 | xargs ps -o pid=,comm= | awk '/qemu-system/ { print $1; exit }')
cpu_time() { cut -d ' ' -f 14,15 "/proc/$hypervisor/stat"; }
guest web 'yes >/dev/null 2>&1 &'
cut_store 2
ip link set port2 down
eventually sh -c 'grep -x "frozen 1" n2/*/web.*/freezer/cgroup.events'
before=$(cpu_time)
kill -CONT "$hypervisor"
sleep 2
prints "$before" cpu_time
ip link set port2 up
restore_store
eventually guest web 'killall yes'

step 'the cache keeps a runner while the trash needs it'
publish() {
    local path
    head -c "$1" /dev/urandom >file
    path=$(nix store add-file file)
    curl -fsS --unix-socket "$BLIXARD_SOCKET" -H 'content-type: application/json' -d "\"$path\"" http://localhost/v1/nix-closures >/dev/null
    echo "${path:11:32}"
}
unused=$(publish 40M)
eventually test -s "${narinfo%/*}"/nar/*.part1
blixard vm delete web
for size in {1..16}; do publish "$size" >/dev/null; done
eventually test ! -e "${narinfo%/*}/$unused.narinfo"
eventually prints '' find "${narinfo%/*}" -name '*.part1'
test -s "$narinfo"
blixard trash purge web
eventually test ! -e "$narinfo"
