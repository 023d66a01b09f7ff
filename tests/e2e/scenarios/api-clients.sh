#!/usr/bin/env bash
# Third-party API clients: every RPC through grpcurl, and schemathesis on the OpenAPI documents of Blixard and GlideFS.
# shellcheck source=tests/e2e/scenarios/cluster.sh
. "$(dirname "$0")/cluster.sh"
PATH="$PATH:$BIN/../grpcurl/bin"
NODE_CONFIG='api.listen = "192.0.2.1:8443"' start_cluster 1
for role in viewer operator admin; do blixard token create "$role" --role "$role" >"$role.token"; done
blixard namespace create lab
blixard token create lab --role operator --namespace lab >lab.token
echo blx_wrong >wrong.token

grpc() { grpcurl -cacert n1/api.crt -max-time 300 "$@"; }
# rpc TOKEN METHOD REQUEST OPTION...: the request is a jq expression.
rpc() {
    local options=("${@:4}")
    [[ $1 == none ]] || options+=(-H "authorization: Bearer $(<"$1.token")")
    grpc "${options[@]}" -d "$(jq -n "$3")" 192.0.2.1:8443 "blixard.v1.Blixard/$2"
}
# result FILTER TOKEN METHOD REQUEST: applies a jq filter to each response.
result() { rpc "${@:2}" | jq -j "$1"; }
apply() { rpc operator Apply "{kind: \"$1\", json: ($2 | tojson)}" "${@:3}"; }
shows() { "${@:2}" | grep -aF "$1" >/dev/null; }

# requires ROLE METHOD REQUEST: lower roles are refused, and the others reach the check for a missing resource.
requires() {
    local role outcome=PermissionDenied
    for role in none wrong; do refuses Unauthenticated rpc "$role" "$2" "$3"; done
    for role in viewer operator admin; do
        [[ $role != "$1" ]] || outcome=NotFound
        refuses "$outcome" rpc "$role" "${@:2}"
    done
    echo "blixard.v1.Blixard.$2" >>checked
}

step 'reflection and health need no token'
shows blixard.v1.Blixard grpc 192.0.2.1:8443 list
shows '"SERVING"' grpc 192.0.2.1:8443 grpc.health.v1.Health/Check

step 'every RPC with every role'
requires viewer Get '{kind: "vm", name: "absent"}'
requires viewer List '{kind: "vm"}' -H 'namespace: absent'
requires viewer Watch '{kind: "vm"}' -H 'namespace: absent'
requires viewer Logs '{kind: "vm", name: "absent"}'
requires operator Apply '{kind: "ingress", json: ({name: "a", service: "absent"} | tojson)}'
requires operator Delete '{kind: "vm", name: "absent"}'
requires admin Delete '{kind: "node", name: "absent"}'
requires operator Exec '{vm: "absent", command: ["true"]}'
requires operator Invoke '{function: "absent", payload: "{}"}'
prints "$(sort -u checked)" grpc 192.0.2.1:8443 list blixard.v1.Blixard
refuses InvalidArgument rpc admin List '{kind: "absent"}'
refuses PermissionDenied rpc operator List '{kind: "token"}'
rpc admin List '{kind: "token"}' >tokens
prints 'admin lab operator viewer' jq -r '[.resources[].name] | sort | join(" ")' tokens
exits 1 grep -Ff admin.token tokens

step 'Apply, List, Delete and Watch'
blixard token create watcher >watcher.token
rpc watcher Watch '{kind: "secret"}' >watched 2>watch.error || true &
for name in a b c; do apply secret "{name: \"$name\", value: \"text\"}" -H "request-id: $name"; done
eventually shows '"c"' cat watched
prints ab result '.resources[].name' viewer List '{kind: "secret", page_size: 2}'
next=$(result .nextPageToken viewer List '{kind: "secret", page_size: 2}')
prints c result '.resources[].name' viewer List "{kind: \"secret\", page_token: \"$next\"}"
rpc operator Delete '{kind: "secret", name: "b"}'
eventually prints b jq -r 'select(.deleted).resource.name' watched
apply secret '{name: "b", value: "text"}' -H 'request-id: b'
refuses NotFound rpc viewer Get '{kind: "secret", name: "b"}'
blixard token revoke watcher
eventually shows Unauthenticated cat watch.error

step 'Get, Exec and Logs on a VM'
blixard image import base builtin:base
apply vm '{name: "web", image: "base", memory_mb: 128}'
eventually prints running result '.json | fromjson.phase' viewer Get '{kind: "vm", name: "web"}'
eventually guest web true
rpc viewer Logs '{kind: "vm", name: "web", follow: true}' >followed 2>/dev/null || true &
rpc operator Exec '{vm: "web", stdin: ("in" | @base64), command: ["sh", "-c", "cat; printf err >&2; echo marker >/dev/console; exit 3"]}' >executed
prints inerr3 jq -sj '((.[].stdout, .[].stderr) | values | @base64d), last.exitCode' executed
eventually shows marker jq -j '.data | @base64d' followed
shows marker result '.data | @base64d' viewer Logs '{kind: "vm", name: "web"}'
refuses NotFound rpc lab Exec '{vm: "web", command: ["true"]}'
for method in Get Logs Delete; do refuses NotFound rpc lab "$method" '{kind: "vm", name: "web"}'; done

step 'the CLI upgrades connections over TLS'
export XDG_CONFIG_HOME="$WORK/config"
blixard login 192.0.2.1:8443 --ca n1/api.crt <operator.token
prints web blixard --context default vm exec web -- hostname
# shellcheck disable=SC2016 # Nix expands this.
echo '{ event, context }: "Hello, ${event.name}"' >hello.nix
blixard --context default fn deploy web hello.nix

step 'Invoke and Logs on a function'
prints '"Hello, gRPC"' result '.payload | @base64d' operator Invoke '{function: "web", payload: ({name: "gRPC"} | tojson)}'
prints true result .failed operator Invoke '{function: "web:live", payload: "{}"}'
shows duration_ms result '.data | @base64d' viewer Logs '{kind: "function", name: "web"}'
refuses NotFound rpc lab Invoke '{function: "web", payload: "{}"}'
refuses NotFound rpc lab Logs '{kind: "function", name: "web"}'

# fuzz URL TOKEN OPTION...: with $EXISTING, every path names that resource instead of a random one.
fuzz() {
    printf '[parameters]\n"query.namespace" = "default"\n' >schemathesis.toml
    [[ -z ${EXISTING:-} ]] || echo "'path.name' = '$EXISTING'" >>schemathesis.toml
    PYTHONPATH="$BIN/../schemathesis" timeout 900 /usr/bin/python3 -m schemathesis.cli run "$1/openapi.json" \
        --header "Authorization: Bearer $2" --phases fuzzing --max-examples "${EXAMPLES:-10}" --seed 1 --no-shrink \
        --checks not_a_server_error,status_code_conformance,content_type_conformance,response_schema_conformance \
        --suppress-health-check all --request-timeout 60 --no-color "${@:3}"
}

step 'schemathesis on Blixard'
# Left out: routes that take URLs or host paths, change the membership or upgrade the connection.
excluded='^(POST|PUT) /v1/(vms|vms/.name.|vms/.name./restart|plan|validate|dry-run|apply|deployments|functions)$'
excluded+='|^(POST|PUT|DELETE) /v1/(storage|pools/|gitops|backups|nix-closures|restore|leave|rotate-ca|nodes|tokens/)'
excluded+='|/(image-import|image-build|function-deploy|sandbox-template|agent|console|.port.|.part.)$'
target=(https://192.0.2.1:8443 "$(<admin.token)" --tls-verify n1/api.crt --exclude-name-regex "$excluded")
EXISTING=web EXAMPLES=1 fuzz "${target[@]}" --include-method GET --mode positive
rpc operator Delete '{kind: "vm", name: "web"}'
eventually refuses NotFound rpc viewer Get '{kind: "vm", name: "web"}'
fuzz "${target[@]}"
blixard nodes
kill_node 1

step 'schemathesis on GlideFS'
cat >glidefs.toml <<END
cache = { dir = "$WORK/cache", disk_size_gb = 1 }
storage.url = "file://$WORK/fuzzed"
servers.api = { address = "127.0.0.1:8080", token = "scenario" }
END
mkdir fuzzed
glidefs run &>glidefs.log &
eventually curl -fsS -X PUT -H 'Authorization: Bearer scenario' http://127.0.0.1:8080/api/exports/disk -d '{"size_gb": 1}'
EXISTING=disk fuzz http://127.0.0.1:8080 scenario --include-path-regex '^/api/exports/' --exclude-method DELETE
fuzz http://127.0.0.1:8080 scenario --exclude-path /api/upgrade
curl -fsS http://127.0.0.1:8080/healthz
step passed
