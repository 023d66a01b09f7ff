#!/usr/bin/env bash
# Concurrent commands, the hypervisor's confinement, and neighbours: earlier users of a name, other teams' sites,
# and a second cluster on the same store.
# shellcheck source=tests/e2e/scenarios/faults.sh
. "$(dirname "$0")/faults.sh"
# shellcheck source=tests/e2e/scenarios/counter.sh
. "$SCENARIOS/counter.sh"
ulimit -n 16384
start_cluster 1
import_counter_image
create_counter db

# together ARGUMENT...: runs a command four times at once, with @ as 1 to 4.
together() {
    local n pid pids=()
    for n in 1 2 3 4; do
        blixard "${@//@/$n}" &
        pids+=($!)
    done
    for pid in "${pids[@]}"; do wait "$pid"; done
}
has_variable() { grep -qz "^$2" "/proc/$(pgrep -of "$1")/environ"; }

check_concurrent() {
    together vm update db -l key@=yes
    prints 4 field db 'spec.labels | length'
    blixard vm create idle --disk idle:16M --memory 32
    blixard vm stop idle --now
    together volume create data@ --size 16M
    together volume attach data@ idle
    prints 5 field idle 'spec.disks | length'
    together vm fork db copy@
    json_matches '. == []' blixard --json vm snapshot list db
    together vm delete copy@ --purge
}

# The guest never answers, so the node keeps trying to connect.
check_suspend() {
    create_counter silent -p 8080:80
    eventually timed_out
    sleep 5
    blixard vm suspend silent
    sleep 2
    prints suspended field silent phase
    blixard vm delete silent --purge
}
timed_out() { curl -sm 1 http://192.0.2.1:8080/ || (($? == 28)); }

check_size() {
    refuses 'no node has room' blixard vm update db --memory 1000G --restart --dry-run
    refuses 'no node has room' blixard vm update db --memory 1000G --restart
    prints running field db phase
}

check_confinement() {
    local qemu
    qemu=/proc/$(cat n1/vms/db.*/pid)
    has_variable 'glidefs run' AWS_SECRET_ACCESS_KEY=
    if has_variable qemu-system AWS_; then fail "QEMU has the store's credentials"; fi
    differs "$(readlink "/proc/$(pgrep -of "blixardd --data")/ns/mnt")" readlink "$qemu/ns/mnt"
    prints resolv.conf ls "$qemu/root/etc"
    prints blixard ls "$qemu/root/run"
    test ! -e "$qemu/root/$WORK"
    grep -qz 'spawn=deny' "$qemu/cmdline"
    # The jail still has the socket after it was created again.
    kill -KILL "$(pgrep -of 'glidefs run')"
    await_count db 3
    counter_lost_nothing db
    head -c 17M /dev/zero >>n1/glidefs.log
    eventually test -s n1/glidefs.log.1
    eventually prints n1/glidefs.log find n1/glidefs.log -size -1000k
    chmod 755 n1
    shows 'chmod 700' blixard doctor
    chmod 700 n1
}

check_names() {
    local first
    create_counter reused
    first=$(last_boot reused)
    blixard vm delete reused --purge
    create_counter reused
    lacks "$first" curl -fsS --unix-socket "$BLIXARD_SOCKET" http://localhost/v1/vms/reused/log
    blixard vm delete reused --purge

    blixard image import again counter.raw
    blixard image delete again:1 --yes
    blixard image import again counter.raw
    json_matches 'map(select(.name == "again").version) == [2]' blixard --json image list
}

check_dependants() {
    blixard vm update db -l app=db
    blixard service create db --selector app=db --port 80
    blixard vm fork db scratch
    json_matches '.spec.labels | keys == ["key1", "key2", "key3", "key4"]' blixard --json vm show scratch
    blixard vm delete scratch --purge

    blixard network create back
    echo 'deployment = [{ name = "web", replicas = 0, template = { image = "again", network = "back", memory_mb = 32, health = { port = 80 } } }]' >web.toml
    blixard apply -f web.toml
    refuses web blixard image delete again:2 --yes
    refuses web blixard network delete back --yes
    blixard deployment delete web --yes
    blixard image delete again:2 --yes
}

check_ingress() {
    local team
    for team in shop blog; do
        blixard namespace create "$team"
        blixard -n "$team" ingress create site --host "$team.test" --redirect-https
    done
    for team in 1 2; do
        blixard -n shop service create "empty$team" --selector app=none --port 80
        blixard -n shop ingress create "empty$team" --host "$team.shop.test" --service "empty$team"
    done
    eventually curl -fsS -H 'Host: blog.test' http://192.0.2.1/
    python3 - <<'END'
import socket

clients = []
for host in [b"shop.test"] * 5000 + [b"blog.test"]:
    clients.append(socket.create_connection(("192.0.2.1", 80), 10))
    clients[-1].sendall(b"GET / HTTP/1.1\r\nHost: %s\r\n\r\n" % host)
    assert clients[-1].recv(999).startswith(b"HTTP/1.1 308")

# These requests wait for a VM, and fill the port.
for host in [b"1.shop.test", b"2.shop.test"] * 2048 + [b"blog.test"]:
    clients.append(socket.create_connection(("192.0.2.1", 80), 30))
    clients[-1].sendall(b"GET / HTTP/1.1\r\nHost: %s\r\n\r\n" % host)
assert clients[-1].recv(999).startswith(b"HTTP/1.1 308")
END
}

check_store() {
    add_host 2
    start_node 2
    refuses 'has the disks of cluster' on 2 blixard volume create db --size 16M
    head -c 1M /dev/urandom >second.raw
    refuses 'has the disks of cluster' on 2 blixard image import second second.raw
    # As if both had claimed the store at the same time.
    local mark
    eventually second_state_volume
    mark=$(second_state_volume).owner
    glidefs_of 2 export create "$mark" 0.01
    refuses 'has the disks of cluster' on 2 blixard volume create db --size 16M
    json_matches "all(.name != \"$mark\" or .role == \"deleted\")" glidefs_of 2 export list --all --json
}
# Only the first cluster has a mark.
second_state_volume() {
    glidefs_of 2 export list --all --json | jq -er 'map(.name) as $all | $all[] | select(test("^cluster[.]c\\w+$") and (. + ".owner" | IN($all[]) | not))'
}

run_steps concurrent suspend size confinement names dependants ingress store
