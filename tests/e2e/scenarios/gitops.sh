#!/usr/bin/env bash
# A deployment that follows a git branch, on three nodes. An update, a rollback and a drain must fail no request.
# The argument `short` runs only the update, with one replica on one node.
# shellcheck disable=SC2016 # The guests and nginx expand these variables.
# shellcheck source=tests/e2e/scenarios/cluster.sh
. "$(dirname "$0")/cluster.sh"
# shellcheck source=tests/e2e/scenarios/remote.sh
. "$SCENARIOS/remote.sh"
# shellcheck source=tests/e2e/scenarios/oci.sh
. "$SCENARIOS/oci.sh"
export GIT_CONFIG_GLOBAL=/dev/null
PATIENCE=400
NODES=(1 2 3) REPLICAS=3 VERSIONS=(v1 v2 broken)
[[ ${1:-} != short ]] || NODES=(1) REPLICAS=1 VERSIONS=(v1 v2)
start_remote_cluster "${NODES[@]}"

push() {
    git -C repo add -A
    git -C repo -c user.name=test -c user.email=test@example.com commit -qm "$1"
    git -C repo push -q ../origin.git main
}
edit() { sed -i "$1" repo/deploy/web.toml; }
source_status() { query ".[0].sync | $1" gitops list; }
await_commit() { eventually prints "$(git -C repo rev-parse HEAD)" source_status .revision; }
web() { query ".[0] | $1" deployment list; }
versions() { curl -fsS -m 60 "192.0.2.[1-${NODES[-1]}]/?[1-3]" | sort -u; }

# load NODE OPTION...: sends requests until the file `finished` exists, and prints each response or error.
load() {
    while [[ ! -e finished ]] && ((SECONDS < 3600)); do
        curl -fsS -m 60 --rate 5/s "${@:2}" "192.0.2.$1/?[1-30]" 2>&1 || true
    done
}
no_request_failed() { prints '' sed '/^v[12]$/d' load?.log; }

finish_load() {
    local log
    touch finished
    wait "${loads[@]}"
    no_request_failed
    for log in load?.log; do prints $'v1\nv2' sort -u "$log"; done
    sort load?.log | uniq -c
}

add_programs nginx
nginx_config /tmp 'server { listen 80; return 200 "VERSION\n"; }' >rootfs/etc/nginx.conf
add_script start <<'SH'
[ "$1" != broken ] || exit 1
sed -i "s/VERSION/$1/" /etc/nginx.conf
exec nginx -e stderr -c /etc/nginx.conf
SH
for version in "${VERSIONS[@]}"; do
    pack_image "$version.tar" --config.entrypoint /bin/start --config.cmd "$version"
    rm -r layout
done

step 'the first commit'
git init -q --bare -b main origin.git
git init -q -b main repo
git daemon --listen=192.0.2.254 --export-all --base-path="$WORK" "$WORK/origin.git" &
mkdir repo/deploy
cat >repo/deploy/web.toml <<TOML
image = [{ name = "web", source = "oci-archive:$WORK/v1.tar" }]
network = [{ name = "app" }]
service = [{ name = "web", selector = { app = "web" }, port = 80 }]
ingress = [{ name = "web", service = "web" }]

[[deployment]]
name = "web"
replicas = $REPLICAS
timeout_s = 300
drain_s = 2

[deployment.template]
image = "web"
network = "app"
memory_mb = 128
labels.app = "web"
health = { port = 80, path = "/", interval_s = 1, timeout_s = 30 }
TOML
echo '{ volume = [ { name = "uploads"; size_gb = 1; } ]; }' >repo/deploy/volumes.nix
push 'Add the site'
refuses 'deployment web: new' blixard diff -f repo/deploy
follow=(blixard gitops add site git://192.0.2.254/origin.git --path deploy --interval 5 --timeout "$PATIENCE")
"${follow[@]}"
blixard diff -f repo/deploy

if [[ ${1:-} != short ]]; then
    step 'an invalid commit changes nothing'
    applied=$(source_status .revision)
    edit 's/replicas = 3/replicas = 1/'
    for invalid in 'not TOML' 'ingress = [{ name = "bad", host = "bad.test", service = "missing" }]'; do
        echo "$invalid" >repo/deploy/bad.toml
        push 'Break the files'
        if [[ $invalid == 'not TOML' ]]; then cause=bad.toml; else cause="\`missing\` not found"; fi
        refuses "$cause" blixard gitops sync site
        prints "$applied" source_status .revision
        prints 3 web .replicas
    done
    edit 's/replicas = 1/replicas = 3/'
    echo 'service = [{ name = "extra", selector = { app = "web" }, port = 81 }]' >repo/deploy/bad.toml
    push 'Repair the files'
    await_commit

    step 'drift is reported, and undone on request or by --self-heal'
    blixard service delete extra
    eventually prints '["service extra: new"]' source_status .drift
    refuses 'service extra: new' blixard diff -f repo/deploy
    blixard gitops sync site
    blixard diff -f repo/deploy >/dev/null
    "${follow[@]}" --self-heal
    blixard service delete extra
    eventually blixard diff -f repo/deploy

    step 'nothing is pruned by default'
    rm repo/deploy/bad.toml
    push 'Remove a service'
    await_commit
    prints '["extra","web"]' query 'map(.name)' service list
fi

step 'a push rolls the replicas under load'
blixard deployment status web --timeout "$PATIENCE"
eventually prints v1 versions
load 1 >load1.log &
loads=($!)
load "${NODES[1]:-1}" -H 'Connection: close' >load2.log &
loads+=($!)
load "${NODES[-1]}" -d body >load3.log &
loads+=($!)
edit 's/v1.tar/v2.tar/'
push 'Update the image'
await_commit
blixard deployment status web --timeout "$PATIENCE"
prints v2 versions
no_request_failed
if [[ ${1:-} == short ]]; then
    finish_load
    exit
fi

step 'a broken image rolls back'
replicas=$(web .vms)
edit 's/v2.tar/broken.tar/; s/timeout_s = 300/timeout_s = 20/'
push 'Break the image'
await_commit
refuses 'rolled back' blixard deployment status web --timeout "$PATIENCE"
refuses 'rolled back' blixard apply -f repo/deploy
blixard gitops sync site
prints rolled_back web .rollout
prints "$replicas" web .vms
no_request_failed

step 'a drain keeps the replicas available'
replica=$(web '.vms[0]')
drained=$(field "$replica" node)
timeout "$PATIENCE" blixard cluster drain "$drained"
differs "$drained" field "$replica" node
eventually prints 3 web .ready
prints "$replicas" web .vms
finish_load

step 'pruning keeps the data'
"${follow[@]}" --prune
guest "$replica" 'echo precious >/note; sync'
rm repo/deploy/volumes.nix
: >repo/deploy/web.toml
push 'Remove the site'
refuses 'gitops approve' blixard gitops sync site
prints "$replicas" web .vms
prints 1 query length ingress list
# The network can be pruned only after its VMs have stopped, which takes a later sync.
blixard gitops approve site "$(git -C repo rev-parse HEAD)" --no-wait
for kind in ingress deployment vm network; do eventually prints 0 query length "$kind" list; done
eventually blixard gitops status site
prints "$(jq -c '. + ["uploads"] | sort' <<<"$replicas")" query 'map(.name) | sort' volume list
blixard vm create reader --image web:1 --memory 128 --disk "$replica"
eventually prints precious guest reader 'mkdir -p /mnt; mount /dev/vdb /mnt; cat /mnt/note'
