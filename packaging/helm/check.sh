#!/usr/bin/env bash
# Renders the chart, and checks the effect of its values. Needs helm, kubectl and jq, but no cluster.
# The scenario csi-kubernetes.sh runs this first.
set -euo pipefail
CHART=$(dirname "$0")/glidefs
# shellcheck disable=SC2016 # These are jq's variables.
NAMES='
    def object($kind): first(.[] | select(.kind == $kind)) // null;
    def node: object("DaemonSet").spec.template.spec;
    def controller: object("Deployment").spec.template.spec;
    def server: node.initContainers[-1];
    def config: object("ConfigMap").data["server.toml"];
    def journal: [config | splits("\n") | select(startswith("journal."))];
    def is_journal_on: object("ConfigMap").metadata.annotations["glidefs.csi/journal"] == "true";
    def volume($name): first(node.volumes[] | select(.name == $name)) // null;
    def variable($name): first(.env[] | select(.name == $name)) // null;
    def mount($path): first(.volumeMounts[] | select(.mountPath == $path and .subPath == null)).name // null;
    def resizer: first(controller.containers[] | select(.name == "resizer"));
    def endpoint: object("ServiceMonitor").spec.endpoints[0];'

template() { helm template glidefs "$CHART" --kube-version 1.34.0 --set image=glidefs:1,storage.url=s3://bucket/a "$@"; }

# render [HELM_OPTION...]: the following calls of `expect` check this result.
render() {
    OPTIONS=$*
    OBJECTS=$(template "$@" | KUBECONFIG=/dev/null kubectl patch --local -f - -o json --type merge -p "{}" | jq -s .)
}

expect() { jq -e "$NAMES $1" <<<"$OBJECTS" >/dev/null || fail "with the options '$OPTIONS', this is false: $1"; }

# refuses MESSAGE HELM_OPTION...
refuses() {
    local output
    if output=$(template "${@:2}" 2>&1) || [[ $output != *"$1"* ]]; then fail "'${*:2}' was not refused with '$1'"; fi
}

fail() {
    echo "helm/check.sh: $1" >&2
    exit 1
}

expect_defaults() {
    # Storage leaves last, but the controller leaves a tainted node.
    expect 'node.tolerations == [{operator: "Exists"}] and controller.tolerations == []'
    expect 'server | .name == "server" and .restartPolicy == "Always" and .startupProbe == null and .livenessProbe == null'
    expect '(node.initContainers | length) == 1 and (node.containers | map(.name)) == ["plugin"]'
    expect 'node.terminationGracePeriodSeconds == 1800'
    expect 'node.priorityClassName == "system-node-critical" and controller.priorityClassName == "system-cluster-critical"'
    expect 'object("DaemonSet").spec.updateStrategy == {type: "RollingUpdate"} and object("Deployment").spec.strategy.type == "RollingUpdate"'
    expect 'node.affinity == {} and (controller.affinity | keys) == ["podAntiAffinity"]'
    expect '[object("Service", "ServiceMonitor"), volume("host", "store-ca")] == [null, null, null, null] and (config | contains("ca_bundle") | not)'
    # Kubernetes updates a mounted Secret, but neither a variable nor a mount with a subPath.
    expect 'config | contains("\nservers.api.token_file = \"/run/secrets/glidefs/token\"\n") and (contains("API_TOKEN") | not)'
    expect 'server | variable("GLIDEFS_API_TOKEN") == null and mount("/run/secrets/glidefs") == "api"'
    expect 'all(node, controller | .containers[0]; variable("GLIDEFS_API_TOKEN_FILE").value == "/run/secrets/glidefs/token" and mount("/run/secrets/glidefs") == "api")'
    expect 'volume("api").secret.items == null and controller.volumes[0].secret.items == [{key: "ca.crt", path: "ca.crt"}, {key: "token", path: "token"}]'
    # The driver of 0.4.0 reads only the variable.
    expect 'all(node, controller | .containers[0]; variable("GLIDEFS_API_TOKEN").valueFrom.secretKeyRef == {name: "glidefs-api", key: "token"})'
    expect 'volume("store-keys") == null and (config | contains("access_key") | not)'
    expect 'is_journal_on and journal == [] and volume("journal-keys") == null'
}

render
expect_defaults
expect 'all(server, node.containers[], controller.containers[]; .resources.requests.memory)'

# `helm upgrade --reuse-values` from 0.4.0 has none of the newer values.
render --set node=null,journal=null,serviceMonitor=null,storage.ca=null,storage.reloadKeys=null \
    --set "$(printf 'controller.%s=null,' tolerations affinity priorityClassName updateStrategy pluginResources sidecarResources)"
expect_defaults

render --set 'tolerations[0].key=both,node.tolerations[0].key=node,controller.tolerations[0].key=controller,nodeSelector.disk=ssd'
expect '[node, controller | .tolerations | map(.key)] == [["node", "both"], ["controller", "both"]]'
expect 'all(node, controller; .nodeSelector.disk == "ssd")'
render --set-json 'node.tolerations=[]'
expect 'node.tolerations == []'

render --set node.affinity.nodeAffinity.of=node,node.affinity.podAffinity.of=node,controller.affinity.podAntiAffinity.of=controller
expect 'node.affinity == {nodeAffinity: {of: "node"}, podAffinity: {of: "node"}}'
expect 'controller.affinity | .nodeAffinity == {of: "node"} and .podAntiAffinity.of == "controller"'
expect '[controller.affinity.podAntiAffinity.requiredDuringSchedulingIgnoredDuringExecution[].topologyKey] == ["kubernetes.io/hostname"]'
render --set node.affinity.nodeAffinity.of=node,controller.affinity.nodeAffinity.own=controller
expect 'controller.affinity.nodeAffinity == {own: "controller"}'

render --api-versions snapshot.storage.k8s.io/v1 --set serverResources.limits.cpu=1,node.pluginResources.limits.cpu=2 \
    --set controller.pluginResources.limits.cpu=3,controller.sidecarResources.limits.cpu=4
expect '[server, node.containers[], controller.containers[] | .resources.limits.cpu] == [1, 2, 3, 4, 4, 4, 4]'

render --set node.priorityClassName=high,controller.priorityClassName=,node.unmountSeconds=100,drainSeconds=30 \
    --set node.updateStrategy.type=OnDelete,controller.updateStrategy.rollingUpdate.maxSurge=0
expect 'node.priorityClassName == "high" and controller.priorityClassName == "" and node.terminationGracePeriodSeconds == 130'
expect 'object("DaemonSet").spec.updateStrategy == {type: "OnDelete"} and object("Deployment").spec.strategy.rollingUpdate.maxSurge == 0'
render --set node.updateStrategy.rollingUpdate.maxUnavailable=10%,node.updateStrategy.rollingUpdate.maxSurge=0
expect 'object("DaemonSet").spec.updateStrategy.rollingUpdate.maxUnavailable == "10%"'
render --set controller.updateStrategy.type=Recreate
expect 'object("Deployment").spec.strategy == {type: "Recreate"}'
refuses maxSurge --set node.updateStrategy.rollingUpdate.maxSurge=1

render --set storage.ca.configMap=roots,storage.ca.key=bundle.pem
expect 'volume("store-ca").configMap == {name: "roots", items: [{key: "bundle.pem", path: "ca.crt"}]}'
expect 'any(server.volumeMounts[]; .name == "store-ca" and .mountPath == "/run/secrets/store")'
expect 'config | contains("\naws.ca_bundle = \"/run/secrets/store/ca.crt\"\n")'
render --set storage.ca.secret=roots
expect 'volume("store-ca").secret == {secretName: "roots", items: [{key: "ca.crt", path: "ca.crt"}]}'
refuses 'only one' --set storage.ca.secret=a,storage.ca.configMap=b

render --set storage.secret=s3
expect_defaults
expect 'server.envFrom == [{secretRef: {name: "s3"}}]'
render --set storage.secret=s3,storage.reloadKeys=true,storage.encrypted=true
expect 'volume("store-keys").secret == {secretName: "s3", defaultMode: 256} and (server | mount("/run/secrets/store-keys")) == "store-keys"'
expect 'config | contains("\naws.access_key_id_file = \"/run/secrets/store-keys/AWS_ACCESS_KEY_ID\"\n")'
expect 'config | contains("\naws.secret_access_key_file = \"/run/secrets/store-keys/AWS_SECRET_ACCESS_KEY\"\n")'
expect 'all(node.containers[].volumeMounts[]; .name != "store-keys")'
# A password file would lose a trailing newline that the variable has, and then no longer open the keyring.
expect 'server.envFrom == [{secretRef: {name: "s3"}}] and (config | contains("{GLIDEFS_PASSWORD}"))'
refuses 'needs storage.secret' --set storage.reloadKeys=true

# Without a cluster, the lookup finds no annotation, as after 0.4.0.
for options in --is-upgrade '--is-upgrade --set journal=null' '--set journal.enabled=false'; do
    # shellcheck disable=SC2086 # Several options.
    render $options
    expect '(is_journal_on | not) and journal == ["journal.enabled = false"]'
    expect 'volume("config").configMap.items == [{key: "server.toml", path: "glidefs.toml"}]'
    expect 'object("ConfigMap").data["glidefs.toml"] | contains("storage.url") and (contains("journal") | not)'
done
render --is-upgrade --set journal.enabled=true
expect_defaults
render --set journal.url=s3://fast/a,journal.endpoint=http://minio:9000,journal.region=near,journal.secret=fast
expect 'journal[:4] == ["journal.url = \"s3://fast/a\"", "journal.endpoint = \"http://minio:9000\"", "journal.allow_http = true", "journal.region = \"near\""]'
expect 'journal[4:] | length == 2 and all(contains("_file = \"/run/secrets/journal-keys/AWS_"))'
expect 'volume("journal-keys").secret == {secretName: "fast", defaultMode: 256} and (server | mount("/run/secrets/journal-keys")) == "journal-keys"'
expect 'all(node.containers[].volumeMounts[]; .name != "journal-keys")'
render --set journal.url=s3://fast/a,journal.endpoint=http://minio:9000,journal.allowHttp=false
expect 'journal[2:] == ["journal.allow_http = false"]'
refuses 'need journal.url' --set journal.secret=fast
refuses 'true, false or auto' --set journal.enabled=off

render --set node.modprobeImage=busybox:1
expect 'node.initContainers[0] | .image == "busybox:1" and .securityContext.privileged and (.command[2] | contains("modprobe nbd"))'
expect 'volume("host").hostPath.path == "/" and all(server, node.containers[] | .volumeMounts[]; .name != "host")'

render --set serviceMonitor.enabled=true,serviceMonitor.tokenKey=null
expect 'endpoint | .interval == null and .tlsConfig.serverName == "glidefs" and .authorization.credentials == {name: "glidefs-api", key: "token"}'
expect 'object("Service").spec.selector == object("DaemonSet").spec.template.metadata.labels'
expect 'object("ServiceMonitor").spec.selector.matchLabels == object("Service").metadata.labels'
render --set serviceMonitor.enabled=true,serviceMonitor.labels.release=kps,serviceMonitor.interval=15s,serviceMonitor.serverName=own \
    --set api.secret=mine,api.port=9000,serviceMonitor.tokenKey=metrics-token
expect 'endpoint.authorization.credentials == {name: "mine", key: "metrics-token"}'
expect 'object("ServiceMonitor").metadata.labels == {release: "kps"} and object("Service").spec.ports == [{name: endpoint.port, port: 9000}]'
expect 'endpoint | .interval == "15s" and .tlsConfig == {serverName: "own", ca: {secret: {name: "mine", key: "ca.crt"}}}'

refuses kubeVersion --kube-version 1.28.9
for version in 1.29.0 1.31.9-eks-1; do
    render --kube-version "$version"
    expect 'resizer.args | index("--feature-gates=RecoverVolumeExpansionFailure=false")'
done
render --kube-version 1.32.0-gke.1
expect 'all(resizer.args[]; startswith("--feature-gates") | not)'
echo 'The chart passed its checks'
