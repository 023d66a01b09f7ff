#!/usr/bin/env bash
# Named networks on two nodes: names, isolation, migration with open connections, a daemon outage, and wake on traffic.
# shellcheck disable=SC2016 # The guests expand these variables.
# shellcheck source=tests/e2e/scenarios/cluster.sh
. "$(dirname "$0")/cluster.sh"
start_cluster 2
# Node 2 listens on a secondary address, which the kernel does not choose as a source.
on 2 sysctl -qw net.ipv4.conf.eth0.promote_secondaries=1
printf 'address %s/24 dev eth0\n' 'add 192.0.2.102' 'delete 192.0.2.2' 'add 192.0.2.2' | ip -n n2 -batch -
socat TCP-LISTEN:7,bind=192.0.2.254,fork,reuseaddr PIPE &
blixard network create app --subnet 10.20.0.0/24
blixard network create other --subnet 10.21.0.0/24 --internal
refuses 'overlaps' blixard network create third --subnet 10.20.0.0/16
blixard vm create db --image base --memory 128 --network app -p 7007:7 --no-wait -- nc -ll -p 7 -e cat
blixard vm create web --image base --memory 128 --network app --bandwidth 100Mbit
blixard vm create alone --image base --memory 128 --network other
refuses 'is used by VM' blixard network delete app
eventually guest db 'netstat -ltn | grep :7'
[[ $(field db node) != "$(field web node)" ]] || blixard vm migrate web
db=$(field db address) web=$(field web address)

step 'names, MTU and NAT'
prints 1450 guest web 'cat /sys/class/net/eth0/mtu'
guest web 'ping -c1 -s1422 db && ping -c1 db.app.internal' >/dev/null
prints out guest web 'echo out | nc 192.0.2.254 7'
on "$(field web node | tr -d n)" tc qdisc | prints 2 grep -c 'rate 100Mbit'

step 'isolation'
refuses 'bad address' guest alone 'ping -c1 db'
for target in "$db 7" '192.0.2.254 7'; do refuses 'Connection refused' guest alone "nc -w5 $target"; done
for target in '192.0.2.1 7443' '192.0.2.2 7443'; do refuses 'Connection refused' guest web "nc -w5 $target"; done
refuses '100% packet loss' guest web "ping -c1 -W1 $(field alone address)"
guest web 'ip address add 10.20.0.99/24 dev eth0'
refuses '100% packet loss' guest web 'ping -c1 -W1 -I 10.20.0.99 db'
on 1 nft list ruleset >rules
grep -q 'ip daddr { 100.100.100.200, 168.63.129.16, 169.254.0.0/16 } goto deny' rules
grep -q 'udp dport 4789 goto deny' rules
blixard vm delete alone
blixard network delete other

step 'open connections survive the migration of either end'
guest web 'for peer in db 192.0.2.254; do
    echo before >/tmp/to-$peer
    tail -f /tmp/to-$peer 2>/dev/null | nc $peer 7 >/tmp/from-$peer 2>&1 &
done'
exec 3<>/dev/tcp/192.0.2.1/7007
exchange() {
    echo "$1" >&3
    prints "$1" timeout 30 head -n1 <&3
    guest web "echo $1 | tee -a /tmp/to-* >/dev/null"
    eventually prints 2 guest web "cat /tmp/from-* | grep -c $1"
}
exchange first
blixard vm migrate db
exchange second
blixard vm migrate web
exchange third
exec 3<&-
prints "$db $web" echo "$(field db address) $(field web address)"

step 'traffic from a VM wakes a suspended one'
blixard vm suspend db
prints woken guest web 'echo woken | nc db 7'

step 'a fork with memory continues under its own name and address'
boot=$(guest db 'cat /proc/sys/kernel/random/boot_id')
blixard vm fork db copy --with-memory
prints "$boot copy" guest copy 'echo $(cat /proc/sys/kernel/random/boot_id) $(hostname)'
prints forked guest web 'echo forked | nc copy 7'
blixard vm delete copy
prints "$boot" guest db 'cat /proc/sys/kernel/random/boot_id'

step 'a client that does not know the settings keeps them'
field db spec | curl -sf --unix-socket "$BLIXARD_SOCKET" -X PUT --json @- localhost/v1/vms/db >/dev/null
prints "$db" field db address

step 'traffic continues without blixardd'
[[ $(field db node) != "$(field web node)" ]] || blixard vm migrate db
guest web "nc -ll -p 8 -e nc $db 7 >/dev/null 2>&1 &"
for node in 1 2; do kill_daemon "$node"; done
echo relayed | prints relayed on 1 socat -t20 - "TCP:$web:8"
start_node 1 &
start_node 2
wait $!

step 'flushed rules return, and deleted networks leave nothing behind'
on 1 nft flush ruleset
eventually on 1 sh -c 'nft list ruleset | grep -q masquerade'
for vm in web db; do blixard vm delete "$vm"; done
blixard network delete app
for node in 1 2; do eventually lacks bx on "$node" ip link; done
