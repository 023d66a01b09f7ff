#!/usr/bin/env bash
# An ingress route on two nodes gets a certificate from Pebble, and keeps it through a power cut. A failed order is reported.
# Orders are at least two minutes apart, so renewals are left to web-application.sh.
# shellcheck source=tests/e2e/scenarios/faults.sh
. "$(dirname "$0")/faults.sh"
# shellcheck source=tests/e2e/scenarios/pebble.sh
. "$SCENARIOS/pebble.sh"

# request N: a client that trusts only the authority reaches the route on node N. The route's service has no VM.
request() {
    refuses 'has no healthy VM' curl -sS -m 60 --fail-with-body --cacert root-14000.crt --resolve "shop.example.com:443:192.0.2.$1" \
        https://shop.example.com/
}

start_authority 14000 86400
# Only node 1 can order, and the authority connects to node 2. So the challenge and the certificate must each cross the cluster.
NODE_CONFIG="$NODE_CONFIG
$(acme_config 14000)" start_cluster 1
join_node 2
blixard service create web -l app=web -p 80

step 'both nodes serve the certificate'
blixard ingress create shop --host shop.example.com --service web --acme
for node in 1 2; do eventually request "$node"; done
serial=$(served 1)
prints "$serial" served 2

step 'a route that is created again has the same certificate'
blixard ingress delete shop
blixard ingress create shop --host shop.example.com --service web --acme
eventually prints "$serial" served 1

step 'another team turns on HTTPS for its route, and uses the same account'
blixard namespace create team
blixard -n team service create web -l app=web -p 80
blixard -n team ingress create blog --host blog.example.com --service web
blixard -n team ingress update blog --set acme=true
json_matches '.listen == 443' blixard -n team --json ingress show blog
eventually prints 2 grep -c 'Issued certificate' pebble-14000.log
prints 1 sh -c 'ls n1/acme-*.json | wc -l'

step 'a failed validation is reported'
blixard ingress create nowhere --host nowhere.example.com --listen 8443 --service web --acme
eventually json_matches 'any(.[]; .check == "certificates" and (.advice | test("nowhere.*ACME order failed.*port 443")))' \
    sh -c 'blixard --json doctor || true'

step 'only a default port follows the protocol'
blixard ingress update nowhere --set acme=false
json_matches '.listen == 8443' blixard --json ingress show nowhere
blixard -n team ingress update blog --set acme=false --unset tls
json_matches '.listen == 80' blixard -n team --json ingress show blog

step 'the certificate survives a power cut of both nodes, without the authority'
kill "$AUTHORITY"
power_off 1 2
power_on 1 2
for node in 1 2; do
    eventually request "$node"
    prints "$serial" served "$node"
done
step passed
