#!/usr/bin/env bash
# Prometheus scrapes two nodes with the configuration from the guide. Every metric in the guide, the alert rules and the
# Grafana dashboard must exist, every panel must return data, and the loss of a node must raise alerts.
# shellcheck disable=SC2016 # Grafana's variables and Markdown's backticks are literal.
# shellcheck source=tests/e2e/scenarios/cluster.sh
. "$(dirname "$0")/cluster.sh"
# shellcheck source=tests/e2e/scenarios/ceph.sh
. "$SCENARIOS/ceph.sh"
# shellcheck source=tests/e2e/scenarios/counter.sh
. "$SCENARIOS/counter.sh"
DOCS="$SOURCE/docs"
GUIDE="$DOCS/guides/monitoring.md" RULES="$DOCS/alerts/blixard.yml" PANELS="$DOCS/dashboards/blixard.json"
NODE_CONFIG='api.listen = "0.0.0.0:8443"
raft = { heartbeat_ms = 300, election_min_ms = 1500, election_max_ms = 3000 }'

api() { curl -sS --fail-with-body -G "http://127.0.0.1:9090/api/v1/$1" "${@:2}"; }
has_data() { api query --data-urlencode "query=$1" | jq -e '.data.result | length > 0' >/dev/null; }
scraped() { api label/__name__/values | jq -r '.data[] | select(startswith("blixard_"))' | sort; }
named_in() { grep -ohE 'blixard_\w+' "$@" | sort -u; }
missing() { named_in "$RULES" "$PANELS" | comm -23 - <(scraped); }
guide_is_complete() { diff <(named_in "$GUIDE") <(scraped | sed -E 's/_(bucket|count|sum)$//' | sort -u); }

step 'the rules pass their unit tests, and are documented'
promtool check rules --lint-fatal "$RULES"
promtool test rules "$DOCS/alerts/blixard.test.yml"
while read -r alert; do
    grep -q "alertname: $alert," "$DOCS/alerts/blixard.test.yml" || fail "$alert has no test"
    grep -q "^| \`$alert\`" "$GUIDE" || fail "$alert is not in the guide"
done < <(sed -n 's/.*- alert: //p' "$RULES")
while read -r runbook; do
    [[ -f $DOCS/../$runbook ]] || fail "$runbook does not exist"
done < <(sed -n 's/.* runbook: //p' "$RULES")

step 'Prometheus scrapes over TLS with a viewer token'
start_cluster 2
blixard token create prometheus --role viewer >blixard.token
cat n[12]/api.crt >blixard.crt
refuses 'error: 401' curl -fsS --cacert blixard.crt https://192.0.2.1:8443/metrics
cp "$RULES" .
sed -n '/^```yaml/,/^```$/{/```/!p}' "$GUIDE" >prometheus.yml
echo 'global: { scrape_interval: 5s, evaluation_interval: 2s }' >>prometheus.yml
prometheus --config.file prometheus.yml --storage.tsdb.path tsdb --web.listen-address 127.0.0.1:9090 --log.level warn &
eventually has_data 'sum(up) == 2 and sum(blixard_raft_leader) == 1'
blixard doctor >/dev/null

step 'a VM wakes and migrates'
# Only a VM on a named network has network series.
blixard network create app
import_counter_image
create_counter web --network app
blixard vm sleep web
blixard vm start web
await_count web
blixard vm migrate web
blixard backup create nightly
blixard backup run nightly

step 'a function serves an ingress'
echo '{ event, context }: { statusCode = 200; body = "hello"; }' >hello.nix
blixard fn deploy hello hello.nix
blixard ingress create hello --function hello --listen 8080
eventually prints hello curl -fsS -m 60 http://192.0.2.1:8080/

step 'a route has a certificate'
openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -noenc -days 90 -subj /CN=hello.test \
    -addext subjectAltName=DNS:hello.test -keyout hello.key -out hello.crt 2>/dev/null
blixard ingress create secure --function hello --host hello.test --tls-cert hello.crt --tls-key hello.key

step 'GitOps applies a deployment'
git init -q -b main repository
cat >repository/app.toml <<'END'
[[deployment]]
name = "shop"
replicas = 0
template = { image = "counter", health.port = 80 }
END
git -C repository add app.toml
git -C repository -c user.name=test -c user.email=test@example.com commit -qm 'Add a deployment'
blixard gitops add shop "file://$WORK/repository"

step 'Ceph is connected'
start_ceph 1
# shellcheck disable=SC2119 # It needs no options here.
connect_ceph

step 'the metrics exist and have the right values'
eventually prints '' missing
eventually guide_is_complete
while read -r query; do eventually has_data "$query"; done <<'END'
count(blixard_vms{phase="running"} == 1) == 2
sum(blixard_vm_start_seconds_count{kind="first"}) == 1
sum(blixard_vm_start_seconds_count{kind="wake"}) == 1
sum(blixard_migration_downtime_seconds_count) == 1
sum(blixard_function_invocations_total{function="hello"}) == 1
sum(blixard_ingress_request_seconds_count{code="200"}) == 1
sum(blixard_ingress_route_requests_total{route="hello",code="200"}) == 1
count(blixard_ingress_certificate_valid{route="secure"} == 1) == 2
blixard_vm_cpu_seconds_total{vm="web"} > 0
sum(blixard_api_requests_total{code="401"}) == 1
blixard_cache_warm_bytes > 0
blixard_ceph_capacity_bytes > blixard_ceph_used_bytes
END

step 'every panel has data, and every rule evaluates'
jq -er '.panels[].targets[]?.expr' "$PANELS" | sed 's/$job/blixard/g; s/$__rate_interval/5m/g' >queries
while read -r query; do eventually has_data "$query"; done <queries
api rules | jq -e '[.data.groups[].rules[].health] | unique == ["ok"]'
eventually has_data 'absent(ALERTS{severity="page"})'

step 'without a quorum, metrics and the doctor still work, and alerts are raised'
kill_node 1
eventually has_data 'ALERTS{alertname="BlixardDown",instance="192.0.2.1:8443"}'
eventually has_data 'ALERTS{alertname="BlixardNoQuorum",instance="192.0.2.2:8443"}'
refuses 'no report from n1' on 2 blixard doctor
step 'passed'
