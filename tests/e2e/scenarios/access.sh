#!/usr/bin/env bash
# Remote access on three nodes: login, tokens, roles, namespaces, secrets at rest, CA rotation and node removal. No VM boots.
# shellcheck source=tests/e2e/scenarios/cluster.sh
. "$(dirname "$0")/cluster.sh"
export XDG_CONFIG_HOME="$WORK/config"
# Long election timeouts keep the leader on a busy host.
NODE_CONFIG='api.listen = "0.0.0.0:8443"
raft = { heartbeat_ms = 500, election_min_ms = 2000, election_max_ms = 3000 }' start_cluster 3
cat n?/api.crt >nodes.crt

remote() { env -u BLIXARD_SOCKET blixard "$@"; }
login() { remote login https://192.0.2.{3,2}:8443 --ca nodes.crt --name "$1" <"$1.token"; }
names() { remote --json "$@" | jq -r 'map(.name) | sort | join(" ")'; }
authorities() { for node; do jq .cluster "n$node/identity.json"; done | sort -u; }

# peer IDENTITY PATH OPTION...: calls the cluster port of node 1 with a node's certificate.
peer() {
    jq -r '.certificate, .key' "$1" >peer.pem
    curl -sSk -m 10 --fail-with-body --cert peer.pem "https://192.0.2.1:7443$2" "${@:3}"
}
# handshake IDENTITY: only reads, so it always gets the server's TLS alert. curl may fail to send its request first.
handshake() {
    jq -r '.certificate, .key' "$1" >peer.pem
    timeout 10 openssl s_client -quiet -cert peer.pem -connect 192.0.2.1:7443
}

step 'login and contexts'
for role in viewer operator admin; do blixard token create "$role" --role "$role" >"$role.token"; done
refuses 'already exists' blixard token create admin
refuses 'invalid peer certificate' remote login https://192.0.2.1:8443 <admin.token
refuses 'invalid peer certificate' remote login https://192.0.2.1:8443 --ca n2/api.crt <admin.token
refuses "is not a node's URL" remote login http://192.0.2.1:8443 <admin.token
echo blx_wrong >wrong.token
refuses 'missing, expired or revoked' login wrong
login admin
login viewer
prints 600 stat -c %a config/blixard/contexts.toml
prints 'admin local viewer' names context list
prints 'n1 n2 n3' names nodes
refuses 'needs the role admin' remote token list
prints 'admin operator viewer' names --context admin token list
BLIXARD_CONTEXT="admin" prints 'admin operator viewer' names token list
remote context use admin
remote context delete viewer
refuses 'does not exist' remote --context viewer nodes

step 'namespaces through the CLI'
remote volume create earlier --size 1M
head -c 4096 /dev/urandom >disk.raw
remote image import shared disk.raw
for name in shop lab; do
    blixard namespace create "$name"
    blixard token create "$name" --role operator --namespace "$name" --expires 1h >"$name.token"
    login "$name"
done
remote --context shop image import private disk.raw
for name in private shared; do
    remote image import "$name" disk.raw
    json_matches "map(select(.name == \"$name\").version) == [1, 1]" blixard --json image list
    remote image delete "$name"
done
refuses 'all namespaces share' remote image import base disk.raw
prints shared names image list
remote context use admin
prints earlier names volume list --namespace default
prints '' names volume list --namespace shop
refuses 'is used by' remote namespace delete shop

step 'the HTTP API'
python3 "$SCENARIOS/access.py"

step 'secrets are not stored or printed in plain text'
openssl rand -hex 16 >password
remote secret set database <password
openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=example.com -keyout tls.key -out tls.crt 2>/dev/null
remote apply -f - <<END
service = [{ name = "site", selector = { app = "site" }, port = 80 }]
ingress = [{ name = "site", service = "site", tls = { certificate = "$WORK/tls.crt", key = "$WORK/tls.key" } }]
END
for kind in secret token ingress context; do remote --json "$kind" list; done >printed
remote --json audit >>printed
cat password ./*.token <(sed -n 3p tls.key) >secrets
# The certificate is public. Finding it shows that the search can read the Raft log.
grep -qF "$(sed -n 3p tls.crt)" n1/raft.*
exits 1 grep -rlFf secrets n1 n2 n3 store printed

step 'the audit log finds a token whose name another namespace had first'
for namespace in first second; do
    blixard namespace create "$namespace"
    blixard token create twin --role operator -n "$namespace" >twin.token
done
login twin
remote secret set note <<<text
remote context use admin
eventually json_matches 'any(.namespace == "second")' blixard --json audit --user twin

step 'a rotation replaces the CA on every node'
cp n3/identity.json old.json
before=$(authorities 1 2 3)
peer old.json /v1/nodes >/dev/null
remote cluster rotate-ca
differs "$before" authorities 1
for node in 2 3; do prints "$(authorities 1)" authorities "$node"; done
refuses 'SSL alert number' handshake old.json
peer n3/identity.json /v1/nodes >/dev/null
for node in 1 2 3; do on "$node" blixard secret set "from-$node" <password; done

step 'a removed node cannot rejoin from its disk'
id=$(blixard --json nodes | python3 -c 'import json, sys; print(*(json.dumps(it["id"]) for it in json.load(sys.stdin) if it["name"] == "n3"))')
join() { curl -sSk -m 10 --fail-with-body -o /dev/null https://192.0.2.1:7443/join --json "{\"node\": $id, \"secret\": $(jq .secret invitation)}"; }
# Node 3 has the CA key, so it could issue a certificate like this one for any ID.
cp n2/identity.json old.json
kill_node 3
eventually remote cluster remove n3
eventually refuses 'SSL alert number' handshake old.json
refuses 'SSL alert number' handshake n3/identity.json
refuses 'error: 409' join
on 3 timeout 3 blixardd -c n3.toml &>rejoin.log || true
prints 'n1 n2' names nodes

step 'a new node joins, and decrypts a key from before both rotations'
add_host 4
remote cluster invite >invitation
on 4 blixard cluster join invitation -c n4.toml >/dev/null
eventually curl -sS -m 5 --cacert tls.crt --resolve example.com:443:192.0.2.4 https://example.com/
step passed
