#!/usr/bin/env bash
# Two teams on two nodes use the same names, each with an operator token for its namespace. STEPS selects among the checks.
# shellcheck disable=SC2016 # The guests expand these variables.
# shellcheck source=tests/e2e/scenarios/faults.sh
. "$(dirname "$0")/faults.sh"
export XDG_CONFIG_HOME="$WORK/config"
NODE_CONFIG+=$'\napi.listen = "0.0.0.0:8443"'

shop() { blixard --context shop "$@"; }
lab() { blixard --context lab "$@"; }
# inside TEAM VM SCRIPT
inside() { "$1" vm exec "$2" -- sh -ec "$3"; }
# query TEAM FILTER ARGUMENT...
query() { "$1" --json "${@:3}" | jq -cr "$2"; }
names() { query "$1" 'map(.name) | join(" ")' "${@:2}"; }

setup() {
    local team
    start_cluster 2
    blixard image import base builtin:base
    for team in shop lab; do
        blixard namespace create "$team"
        blixard token create "$team" --role operator --namespace "$team" | blixard login 192.0.2.2:8443 --ca n2/api.crt --name "$team"
        printf %s "$team" | "$team" secret set password
    done
    printf platform | blixard secret set password
    for team in shop lab; do
        "$team" network create app
        "$team" service create site --selector app=web --port 80
        "$team" vm create web --image base --memory 128 --network app --label app=web --secret PASSWORD=password --no-wait \
            -- sh -c 'echo "started for $PASSWORD" >/dev/console; exec nc -ll -p 80 -e echo "$PASSWORD$SUFFIX"'
    done
    for team in shop lab; do eventually inside "$team" web "echo $team >/note; sync"; done
}

check_names() {
    local team host
    for team in shop lab; do
        prints 'web web' inside "$team" web 'echo $(hostname) $(cat /sys/block/vda/serial)'
        for host in web.app.internal site site.app.internal; do eventually prints "$team" inside "$team" web "nc $host 80"; done
        "$team" logs web | prints "started for $team" grep -ao 'started for [a-z]*'
        prints '["web"]' query "$team" 'map(select(.what == "running").about)' events --of web
    done
    refuses 'Connection refused' inside shop web "nc -w5 $(query lab .address vm show web) 80"
    refuses 'choose one with --namespace' blixard vm stop web
}

# A conflict names its owner only within a namespace.
check_conflicts() {
    shop service create first --selector app=web --port 80 --listen 8081
    refuses "belongs to service \`first\`" shop service create second --selector app=web --port 80 --listen 8081
    refuses 'another namespace' lab service create second --selector app=web --port 80 --listen 8081
    refuses 'another namespace' lab vm create second --image base --port 8081:80
    refuses 'another namespace' lab network create second --subnet "$(query shop '.[0].subnet' network list)"
    shop service delete first
}

check_generic() {
    local resource
    for resource in vm/web volume/web network/app service/site secret/password; do
        prints "[\"shop ${resource#*/}\"]" query shop 'map("\(.namespace) \(.name)")' get "${resource%/*}"
        shop describe "$resource" >described
        grep -q "${resource#*/}" described
        exits 1 grep -E '__|\blab\b' described
    done
    prints '["default","lab","shop"]' query blixard 'map(.namespace) | sort' get secrets
    refuses 'choose one with --namespace' blixard delete service site
    lab delete service site
    refuses 'does not exist' lab describe service site
    prints site names shop get services
}

check_repeated_delete() {
    local kind
    echo 'vm = [{ name = "twin", disks = [{ name = "twin-root" }], place.on.id = "none" }]' >twin.toml
    blixard apply -f twin.toml --no-wait
    shop apply -f twin.toml --no-wait
    blixard volume create twin --size 16M
    shop volume create twin --size 16M
    shows 'in namespace `default`' blixard vm delete twin --purge --yes
    blixard volume delete twin --purge --yes
    prints 404 curl -s -X DELETE -o /dev/null -w '%{http_code}' --unix-socket "$BLIXARD_SOCKET" http://localhost/v1/vms/twin
    prints 200 curl -s -o /dev/null -w '%{http_code}' --unix-socket "$BLIXARD_SOCKET" http://localhost/v1/vms/twin
    for kind in vm volume; do
        refuses 'add --namespace shop' blixard "$kind" delete twin --yes
        shop describe "$kind" twin >/dev/null
        blixard --namespace shop "$kind" delete twin --purge --yes
    done

    step 'a name that only one team has used needs no namespace'
    shop volume create single --size 16M
    blixard cluster settings --trash 0s
    refuses 'add --namespace shop' blixard volume delete single --yes
    prints 409 curl -s -X DELETE -o /dev/null -w '%{http_code}' --unix-socket "$BLIXARD_SOCKET" http://localhost/v1/volumes/single
    blixard cluster settings --trash 1d
    shows 'in namespace `shop`' blixard volume delete single --yes
    blixard --namespace shop trash purge single
    prints web names shop get volumes
}

check_moves() {
    local booted node
    booted=$(boot_id shop__web) node=$(home shop__web)
    shop vm migrate web
    differs "$node" home shop__web
    shop vm suspend web
    prints running query lab .phase vm show web
    shop vm start web
    prints "$booted" boot_id shop__web
    shop vm fork web copy --with-memory
    prints 'copy shop shop' inside shop copy 'echo $(hostname) $(cat /note) $(nc web 80)'
    prints web names lab get vms
    lab events | exits 1 grep -E 'copy|suspend|migrat'
    shop delete vm copy --purge
}

check_update() {
    refuses --restart lab vm update web --env SUFFIX=-2
    lab vm update web --env SUFFIX=-2 --restart
    eventually prints lab-2 inside lab web 'nc web 80'
    prints shop inside shop web 'nc web 80'
}

check_restores() {
    blixard --namespace shop backup create nightly --schedule '0 0 29 2 *'
    blixard --namespace shop backup run nightly
    prints nightly names shop backup list
    prints '' names lab backup list
    prints '' names lab volume snapshot list web
    refuses "found nothing for \`web\`" lab backup restore web --as old
    inside shop web 'echo later >/note; sync'
    shop vm delete web
    prints web names shop trash list
    prints '' names lab trash list
    refuses "found nothing for \`web\`" lab trash restore web --as old
    shop trash restore web
    shop backup restore web --as old
    eventually prints later inside shop web 'cat /note'
    eventually prints shop inside shop old 'cat /note'
    prints lab inside lab web 'cat /note'
}

check_quota() {
    local used
    head -c 4M /dev/urandom >disk.raw
    inside lab web 'head -c 4194304 /dev/urandom >/data; sync'
    used=$(query lab '.[0].used.storage_mb' namespace list)
    blixard namespace set lab --storage "$((used + 2))M"
    refuses 'of storage' lab image import large disk.raw
    refuses 'of storage' lab vm snapshot create web one
    prints '' names lab volume snapshot list web
    blixard namespace set lab --storage 10G
    lab image import large disk.raw
    lab vm snapshot create web one
    json_matches ".[0].used.storage_mb >= $used + 8" lab --json namespace list
    lab image delete large
    lab vm snapshot delete web one
    eventually prints "$used" query lab '.[0].used.storage_mb' namespace list
}

# Guests with the default networking, and functions, connect as the hypervisor's user.
check_tailnet() {
    local node
    for node in 1 2; do
        on "$node" nft list chain inet blixard guests >rules
        grep -q 'hook output' rules
        grep -qF 'oifname "tailscale*" reject' rules
    done
}

check_revocation() {
    local team
    for team in shop lab; do
        { inside "$team" web 'echo open; sleep 600' 2>"$team.error" || echo failed; } >"$team.session" &
        eventually grep open "$team.session"
    done
    blixard token revoke lab
    PATIENCE=15 eventually grep failed lab.session
    grep 'lost the connection' lab.error
    prints open cat shop.session
}

setup
run_steps names conflicts generic repeated_delete moves update restores quota tailnet revocation
