#!/usr/bin/env bash
# Updating, debugging and serving an application, on three nodes. STEPS selects among the steps at the end.
# shellcheck disable=SC2016 # The guests expand these variables.
# shellcheck source=tests/e2e/scenarios/cluster.sh
. "$(dirname "$0")/cluster.sh"
# shellcheck source=tests/e2e/scenarios/oci.sh
. "$SCENARIOS/oci.sh"

# has TEXT COMMAND...: the command's output or errors must have this text.
has() {
    local output
    output=$("${@:2}" 2>&1) || true
    [[ $output == *"$1"* ]] || fail "${*:2} printed '$output', which lacks '$1'"
}
metrics() { curl -fsS --unix-socket "$WORK/n$1/blixard.sock" http://localhost/metrics; }
say() { guest "$1" "echo $2 >/dev/console"; }
replicas() { blixard --json deployment show "$1" | jq -r '"\(.replicas) \(.vms | length)"'; }

# import VERSION OPTION...: the next version of the image `app`.
import() {
    rm -rf layout
    echo "$1" >rootfs/etc/version
    pack_image app.tar --config.user web --config.cmd httpd --config.cmd=-f --config.cmd=-h --config.cmd /etc "${@:2}"
    blixard image import app oci-archive:app.tar
}

check_image() {
    # shellcheck disable=SC2119 # BusyBox is enough.
    add_programs
    import 1
    printf '\0\377key\n' >binary
    (umask 077 && cp binary private)
    blixard secret set key --from-file private
    blixard vm create app --image app --memory 128 --disk app-data:1G:/tmp/data --secret-file id=key --health 80
    blixard vm exec app -- cat /run/secrets/id | cmp - binary
    prints '400 web' guest app 'stat -c "%a %U" /run/secrets/id'
    refuses 'app' blixard secret delete key
    blixard vm exec app -u 0 -- sh -c 'echo kept >/tmp/data/file; echo old >/root-file'
    blixard vm snapshot create app before
    blixard backup create nightly
    blixard backup run nightly
    import 2

    step 'only a request for the image replaces the root disk'
    blixard vm update app -e A=1 --restart
    prints 1 guest app 'cat /etc/version'
    refuses 'needs a reboot' blixard vm update app --image app
    blixard vm suspend app
    has 'image: app:1 -> app:2 (the old root disk goes to the trash)' blixard vm update app --image app --restart
    prints '2 kept' guest app 'test ! -e /root-file; echo $(cat /etc/version /tmp/data/file)'
    blixard vm migrate app
    blixard vm fork app app-copy
    prints 2 guest app-copy 'cat /etc/version'
    blixard vm delete app-copy --purge

    step 'a snapshot and the trash still have the old root disk'
    blixard vm fork app app-old --snapshot before
    prints '1 old' guest app-old 'echo $(cat /etc/version /root-file)'
    blixard vm delete app-old --purge
    json_matches 'length == 2' blixard --json vm snapshot list app
    blixard backup restore app --as app-old
    eventually prints '1 old' guest app-old 'echo $(cat /etc/version /root-file)'
    blixard vm delete app-old --purge
    blixard vm stop app
    blixard vm snapshot restore app before
    eventually prints '1 old' guest app 'echo $(cat /etc/version /root-file)'
    blixard trash restore app --as app-root
    blixard volume show app-root >/dev/null
    blixard vm stop app

    step 'the data of a VOLUME without a disk is not replaced'
    import 3 --config.volume /tmp/cache
    blixard vm create cache --image app --memory 128
    import 4 --config.volume /tmp/cache
    refuses 'VOLUME /tmp/cache' blixard vm update cache --image app --restart
    blixard vm delete cache --purge
}

check_live_changes() {
    local generation
    blixard vm create live --image base --memory 128 --health 80 -- httpd -f -h /etc
    generation=$(field live generation)
    blixard vm update live -l app=live -p 8080:80 -p 127.0.0.1:8081:80 --idle-after 1h
    eventually curl -fsS -m 10 192.0.2.2:8080/passwd
    eventually on 2 curl -fsS -m 10 127.0.0.1:8081/passwd
    exits 7 curl -s 192.0.2.2:8081/passwd
    json_matches 'map(.name) == ["live"]' blixard --json vm list -l app=live
    blixard vm update live --unset ports.8080
    eventually exits 7 curl -s 192.0.2.2:8080/passwd
    prints "$generation" field live generation
    blixard vm suspend live
    blixard vm update live -p 8082:80
    eventually curl -fsS -m 30 192.0.2.1:8082/passwd

    step 'its metrics'
    local node series
    node=$(field live node)
    for series in cpu_seconds_total memory_bytes disk_read_bytes_total disk_written_bytes_total; do
        metrics "${node#n}" | grep -E "^blixard_vm_$series\{vm=\"live\"\} [0-9]"
    done
    has live blixard describe node "$node"
    blixard vm delete live --purge

    step 'a server on the loopback address is reported'
    blixard vm create hidden --image base --memory 128 -p 8080 --health 8080 --no-wait -- httpd -f -p 127.0.0.1:8080
    eventually has 'only at 127.0.0.1' blixard events --of hidden
    prints starting field hidden health
    blixard vm delete hidden --purge
}

# certificate NAME DAYS SAN: also writes the key.
certificate() {
    openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -noenc -subj "/CN=$1" -addext "subjectAltName=$3" -keyout "$1.key" -out draft 2>/dev/null
    openssl x509 -in draft -signkey "$1.key" -days "$2" -out "$1.crt"
}
# route NAME OPTION...: uses the certificate of that name.
route() { blixard ingress create "$1" --service none --tls-cert "$1.crt" --tls-key "$1.key" "${@:2}"; }
served() { openssl s_client -connect 192.0.2.1:443 -servername "$1" </dev/null 2>/dev/null | openssl x509 -noout -subject | sed 's/.*= *//'; }

check_certificates() {
    blixard service create none -l app=none -p 80
    certificate wild 90 'DNS:*.shop.test'
    certificate exact 30 DNS:a.shop.test
    certificate stale -1 DNS:b.shop.test
    certificate wrong 90 DNS:other.test
    route wild --host '*.shop.test'
    route exact --host a.shop.test
    route stale --host b.shop.test
    route wrong --host a.shop.test --path /wrong
    eventually prints exact served a.shop.test
    prints wild served b.shop.test
    has 'ingress `stale`: its certificate expired' blixard doctor
    eventually has 'not valid for a.shop.test, but for: other.test' blixard events --of wrong
    has 'blixard_ingress_certificate_valid{route="stale"} 0' metrics 1
    has 'blixard_ingress_certificate_valid{route="exact"} 1' metrics 1
    has 'path: null -> "/app"' blixard ingress update exact --set path=/app
    prints exact served a.shop.test
    refuses '[acme]' blixard ingress create auto --host c.shop.test --service none --acme
    blixard ingress create plain --host a.shop.test --redirect-https=8443
    eventually prints 'https://a.shop.test:8443/x?y' curl -s -o /dev/null -w '%{redirect_url}' -H 'Host: a.shop.test:80' 'http://192.0.2.1/x?y'
}

check_autoscaling() {
    local clients=() number
    cat >slow.sh <<'END'
mkdir -p /www/cgi-bin
printf '#!/bin/sh\nsleep $QUERY_STRING\nprintf "\\r\\ndone"\n' >/www/cgi-bin/index.cgi
chmod +x /www/cgi-bin/index.cgi
trap 'echo goodbye; exit' TERM
httpd -h /www
sleep 9999 &
wait
END
    cat >web.toml <<END
network = [{ name = "web" }]
service = [{ name = "web", selector = { app = "web" }, port = 80 }]
ingress = [{ name = "web", host = "web.test", service = "web" }]
[[deployment]]
name = "web"
drain_s = 8
autoscale = { min = 0, max = 2, requests = 2, scale_down_after_s = 10 }
template = { image = "base", memory_mb = 128, network = "web", labels = { app = "web" }, health = { port = 80 }, command = ["sh", "-c", $(jq -Rs . slow.sh)] }
END
    get() { prints 'done' curl -fsS -m 120 -H 'Host: web.test' "192.0.2.2/?$1"; }
    blixard apply -f web.toml --no-wait
    get 0
    eventually prints '0 0' replicas web
    has goodbye blixard deployment logs web
    step 'a bad update rolls back although no replica runs'
    blixard deployment update web --set 'template.command=["false"]'
    refuses 'crash loop' blixard deployment status web
    blixard apply -f web.toml --no-wait
    eventually prints '0 0' replicas web
    step 'a request starts a replica, also while the last one stops'
    get 0
    eventually prints '0 1' replicas web
    get 0
    step 'concurrent requests add a replica, and an update fails none of them'
    for number in 1 2 3 4 5; do
        (until [[ -e enough ]]; do get 3; done) &
        clients+=($!)
    done
    eventually json_matches '.ready == 2' blixard --json deployment show web
    blixard deployment restart web
    has 'blixard_ingress_route_requests_total{route="web",code="200"}' metrics 2
    for number in 1 2 3; do metrics "$number"; done | grep -E '^blixard_vm_network_sent_bytes_total\{vm="web-.*deployment="web"\} [1-9]'
    touch enough
    for number in "${clients[@]}"; do wait "$number"; done
    eventually grep -q '"web.test"' otlp.jsonl

    step 'so does CPU load'
    has autoscale blixard deployment update web --unset autoscale.requests --set autoscale.cpu_percent=20 --set autoscale.min=1
    eventually prints '1 1' replicas web
    blixard vm exec "$(blixard --json deployment show web | jq -r '.vms[0]')" -- timeout 8 sh -c 'while :; do :; done' || true
    eventually json_matches '.replicas == 2' blixard --json deployment show web
    blixard delete -f web.toml
    prints '[]' blixard --json network list
}

check_namespaces() {
    local namespace
    for namespace in shop lab; do
        blixard namespace create "$namespace"
        blixard token create ci -n "$namespace" >"$namespace.token"
    done
    refuses 'already exists' blixard token create ci -n lab
    refuses 'several namespaces' blixard token revoke ci
    blixard token revoke lab/ci
    json_matches 'map([.name, .namespace]) == [["ci", "shop"]]' blixard --json token list
    blixard token create ci -n lab >lab.token
    has 'in namespace `shop`' blixard token revoke shop/ci
    refuses 'add --namespace lab' blixard token revoke ci
    blixard token create first -n shop >shop.token
    has 'in namespace `shop`' blixard token revoke first
    json_matches 'map([.name, .namespace]) == [["ci", "lab"]]' blixard --json token list
    refuses 'blixard namespace update' blixard namespace create shop
    has 'quota' blixard namespace update shop --vms 3
    blixard service create shop/web -l app=web -p 80
    has 'port: 80 -> 81' blixard service update shop/web --set port=81
    json_matches '.namespace == "shop" and .port == 81' blixard --json service show shop/web
    blixard service delete shop/web --yes --timeout 5
}

check_logs() {
    blixard vm create noisy --image base --memory 128 -- sh -c 'echo order 41; exec sleep 9999'
    eventually has 'order 41' blixard vm logs noisy
    blixard vm migrate noisy --to "$([[ $(field noisy node) == n2 ]] && echo n1 || echo n2)"
    eventually say noisy 'order 42'
    blixard vm sleep noisy
    blixard vm start noisy
    [[ $(field noisy node) == n3 ]] || blixard vm migrate noisy --to n3
    eventually prints 2 sh -c 'blixard vm logs noisy | grep -c "order 41"'
    timeout 60 blixard vm logs noisy --tail 0 -f >followed &
    sleep 2
    eventually say noisy 'order 43'
    eventually prints 'order 43' cat followed
    prints 'order 43' blixard vm logs noisy --tail 1
    prints '' blixard vm logs noisy --since 2099-01-01
    json_matches '.text == "order 43\r\n" and .at_ms > 0' blixard --json vm logs noisy --tail 1
    eventually grep -q 'order 43' otlp.jsonl

    step 'the log outlives its node, and a quiet VM makes no request'
    eventually json_matches '.requests == 0' s3_trace .logs- sleep 20
    kill_node 3
    eventually prints running sh -c 'blixard --json vm show noisy | jq -r "select(.node != \"n3\").phase"'
    eventually prints '41 42 41 43 41' sh -c 'blixard vm logs noisy | sed -n "s/^order \([0-9]*\).*/\1/p" | xargs'

    step 'a new VM of that name has none of it'
    blixard vm delete noisy --purge
    blixard vm create noisy --image base --memory 128
    eventually say noisy fresh
    lacks order blixard vm logs noisy

    step 'output is still collected after its directory is replaced'
    local consoles
    consoles=$(field noisy node)/logs
    mv "$consoles" replaced
    mkdir --mode "$(stat -c %a replaced)" "$consoles"
    mv replaced/* "$consoles"
    sleep 2
    eventually say noisy 'in the new directory'
    eventually grep -q 'in the new directory' otlp.jsonl
}

start_receiver() {
    /usr/bin/python3 - <<'END' &
import http.server, json

class Receiver(http.server.BaseHTTPRequestHandler):
    def do_POST(self):
        body = json.loads(self.rfile.read(int(self.headers["content-length"])))
        assert self.path == "/v1/logs" and self.headers["authorization"] == "Bearer test"
        with open("otlp.jsonl", "a") as file:
            for resource in body["resourceLogs"]:
                for record in resource["scopeLogs"][0]["logRecords"]:
                    print(json.dumps(record), file=file)
        self.send_response(200)
        self.end_headers()

    def log_message(self, *_):
        pass

http.server.HTTPServer(("192.0.2.254", 4318), Receiver).serve_forever()
END
}

start_receiver
NODE_CONFIG='logs = { otlp_endpoint = "http://192.0.2.254:4318", otlp_headers = { authorization = "Bearer test" } }' start_cluster 3
run_steps namespaces certificates live_changes image autoscaling logs
