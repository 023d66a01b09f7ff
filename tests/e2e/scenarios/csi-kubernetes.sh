#!/usr/bin/env bash
# Two real kubelets run the Helm chart's node pod from the container image, and mount a filesystem and a block volume. A writing
# pod sees no error while the plugin and the server are killed and replaced, and keeps its records through a drain and a power loss.
#
# No package has the sidecars, so the chart's controller is only validated. The scenario calls a native one in their place.
# shellcheck disable=SC2016 # The guests expand these variables.
# shellcheck source=tests/e2e/scenarios/csi-nodes.sh
. "$(dirname "$0")/csi-nodes.sh"
NODES=$TARGET/csi-nodes
export PATH=$PATH:$NODES/conda/bin KUBECONFIG=$WORK/files/opt/kubeconfig
PATIENCE=300 MEMORY=2048
IS_READY='any(.status.conditions[]; .type == "Ready" and .status == "True")'

get() { kubectl get -o json "$@"; }
apply() { kubectl apply -f -; }
driver() { get pods -n kube-system -l app.kubernetes.io/component=node --field-selector spec.nodeName=n1 | jq -e '.items[0]'; }
output() { kubectl logs writer -c main; }

start_control_plane() {
    local libraries=$NODES/root/usr/lib/x86_64-linux-gnu token
    mkdir -p n0/logs
    openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=test -addext subjectAltName=IP:192.0.2.254 \
        -keyout files/opt/tls.key -out files/opt/tls.crt 2>/dev/null
    token=$(openssl rand -hex 16)
    echo "$token,admin,admin,system:masters" >tokens
    cat >"$KUBECONFIG" <<END
---
{apiVersion: v1, kind: Config, current-context: test, contexts: [{name: test, context: {cluster: test, user: admin}}],
 clusters: [{name: test, cluster: {server: "https://192.0.2.254:6443", certificate-authority-data: "$(base64 -w0 files/opt/tls.crt)"}}],
 users: [{name: admin, user: {token: "$token"}}]}
END
    "$libraries/ld-linux-x86-64.so.2" --library-path "$libraries" "$NODES/root/usr/bin/etcd" --data-dir n0/etcd --unsafe-no-fsync &>n0/etcd.log &
    kube-apiserver --etcd-servers http://127.0.0.1:2379 --bind-address 192.0.2.254 --advertise-address 192.0.2.254 \
        --tls-cert-file files/opt/tls.crt --tls-private-key-file files/opt/tls.key --token-auth-file tokens --authorization-mode RBAC \
        --service-account-key-file files/opt/tls.crt --service-account-signing-key-file files/opt/tls.key --service-account-issuer test \
        --service-cluster-ip-range 198.51.100.0/24 --allow-privileged --kubelet-preferred-address-types InternalIP &>n0/apiserver.log &
    eventually kubectl get --raw /readyz
    kube-controller-manager --kubeconfig "$KUBECONFIG" --leader-elect=false --secure-port 0 --root-ca-file files/opt/tls.crt \
        --service-account-private-key-file files/opt/tls.key --flex-volume-plugin-dir "$WORK/flex" &>n0/controllers.log &
    kube-scheduler --kubeconfig "$KUBECONFIG" --leader-elect=false --secure-port 0 &>n0/scheduler.log &
}

start_node() {
    "$SOURCE/scripts/container-image" "$BIN" files/glidefs.tar
    # A node is not ready without a CNI configuration, even if every pod uses the host's network.
    mkdir -p files/etc/cni/net.d
    echo '{"cniVersion": "0.3.1", "name": "lo", "type": "loopback"}' >files/etc/cni/net.d/lo.conf
    printf '%s\n' 'version = 2' '[plugins."io.containerd.grpc.v1.cri"]' 'sandbox_image = "localhost/box:1"' 'disable_apparmor = true' \
        >files/opt/containerd.toml
    cat >files/opt/kubelet.yaml <<'END'
---
{apiVersion: kubelet.config.k8s.io/v1beta1, kind: KubeletConfiguration, authorization: {mode: AlwaysAllow},
 authentication: {anonymous: {enabled: true}, webhook: {enabled: false}}, tlsCertFile: /opt/tls.crt, tlsPrivateKeyFile: /opt/tls.key,
 makeIPTablesUtilChains: false, localStorageCapacityIsolation: false, seccompDefault: true}
END
    cat >files/opt/kubelet.start <<'END'
export GOGC=400 GODEBUG=asyncpreemptoff=1
containerd -c /opt/containerd.toml --log-level warn &
until [ -S /run/containerd/containerd.sock ]; do sleep 1; done
for image in box glidefs; do ctr -n k8s.io images import --base-name localhost/$image /$image.tar; done
exec kubelet --config /opt/kubelet.yaml --kubeconfig /opt/kubeconfig --node-ip 192.0.2.$N --housekeeping-interval 60s
END
    boot 1 "$NODES/root.img"
}

install_chart() {
    helm upgrade --install glidefs "$SOURCE/packaging/helm/glidefs" -n kube-system --set controller.replicas=0 \
        --set "image=localhost/glidefs:$(glidefs --version | cut -d' ' -f2),imagePullPolicy=Never,cache.hostPath=/var/lib/glidefs/cache" \
        --set "storage.url=$STORE_URL,storage.endpoint=$S3_ENDPOINT,storage.secret=glidefs-s3,cache.size=$1"
}

# The native server must accept the chart's token, and have its certificate.
start_native_controller() {
    local key
    for key in token ca.crt tls.crt tls.key; do get secret -n kube-system glidefs-api | jq -r ".data[\"$key\"]" | base64 -d >"n0/$key"; done
    GLIDEFS_API_TOKEN=$(cat n0/token)
    export GLIDEFS_API=https://127.0.0.1:$PORT GLIDEFS_API_CA_FILE=$WORK/n0/ca.crt
    start_controller "servers.api.tls = { certificate_file = \"$WORK/n0/tls.crt\", key_file = \"$WORK/n0/tls.key\" }"
}

# claim NAME MODE: provisions a volume, as the provisioner would.
claim() {
    controller CreateVolume '{"name": "'"$1"'", "capacity": {"required_bytes": 67108864}, "capabilities": [{"block": {}, "access": {"mode": 1}}]}'
    apply <<END
---
{apiVersion: v1, kind: PersistentVolume, metadata: {name: $1}, spec: {capacity: {storage: 64Mi}, accessModes: [ReadWriteOnce],
  volumeMode: $2, storageClassName: glidefs, csi: {driver: glidefs.csi, volumeHandle: csi-$1, fsType: ext4}}}
---
{apiVersion: v1, kind: PersistentVolumeClaim, metadata: {name: $1}, spec: {accessModes: [ReadWriteOnce], volumeMode: $2,
  storageClassName: glidefs, volumeName: $1, resources: {requests: {storage: 64Mi}}}}
END
}

# Does the attacher's work, once for each attachment that needs it.
reconcile_attachments() {
    local name volume node is_deleted request context
    while read -r name volume node is_deleted; do
        request='{"volume_id": "csi-'"$volume"'", "node_id": "192.0.2.'"${node#n}"'"'
        if [[ $is_deleted == true ]]; then
            controller ControllerUnpublishVolume "$request}" &&
                kubectl patch volumeattachment "$name" --type merge -p '{"metadata": {"finalizers": null}}'
        else
            kubectl patch volumeattachment "$name" --type merge -p '{"metadata": {"finalizers": ["test/attacher"]}}' &&
                context=$(controller ControllerPublishVolume "$request"', "capability": {"block": {}, "access": {"mode": 7}}}' | jq -ce .publish_context) &&
                kubectl patch volumeattachment "$name" --subresource status --type merge -p '{"status": {"attached": true, "attachmentMetadata": '"$context}}"
        fi
    done < <(get volumeattachments | jq -r '.items[] | (.metadata.deletionTimestamp != null) as $is_deleted | select($is_deleted or (.status.attached | not)) |
        "\(.metadata.name) \(.spec.source.persistentVolumeName) \(.spec.nodeName) \($is_deleted)"')
}

# start_writer NODE: its first output proves that both volumes are there.
start_writer() {
    jq -n --arg writer "$WRITER" --arg node "$1" '{apiVersion: "v1", kind: "Pod", metadata: {name: "writer"}, spec: {
        hostNetwork: true, restartPolicy: "Never", terminationGracePeriodSeconds: 1, automountServiceAccountToken: false,
        nodeSelector: {"kubernetes.io/hostname": $node},
        securityContext: {fsGroup: 2000}, volumes: [("files", "raw") | {name: ., persistentVolumeClaim: {claimName: .}}],
        initContainers: [{name: "raw", image: "localhost/box:1", command: ["sh", "-c", "echo raw | dd of=/dev/raw conv=fsync"],
            volumeDevices: [{name: "raw", devicePath: "/dev/raw"}]}],
        containers: [{name: "main", image: "localhost/box:1", command: ["sh", "-c", $writer, "writer", "/data/records"],
            securityContext: {runAsUser: 1000}, volumeMounts: [{name: "files", mountPath: "/data"}]}]}}' | apply
    advances output
}

# continues_after COUNT: the writer found at least that many records.
continues_after() { output | jq -se ".[0] > $1"; }

exec >commands.log
"$SOURCE/packaging/helm/check.sh"
start_control_plane
start_node

step 'the chart installs, and the plugin registers itself'
kubectl create secret generic glidefs-s3 -n kube-system --from-literal "AWS_ACCESS_KEY_ID=$AWS_ACCESS_KEY_ID" \
    --from-literal "AWS_SECRET_ACCESS_KEY=$AWS_SECRET_ACCESS_KEY" --from-literal AWS_EC2_METADATA_DISABLED=true
install_chart 1GiB
start_native_controller
eventually json_matches '.spec.drivers[0] | .name == "glidefs.csi" and .nodeID == "192.0.2.1"' get csinode n1
eventually json_matches "$IS_READY" driver
refuses 401 curl -fsSk "https://192.0.2.1:$PORT/api/exports"
kubectl exec -n kube-system daemonset/glidefs -- glidefs status
kubectl apply --dry-run=server -f "$SOURCE/packaging/helm/example.yaml"

step 'an unprivileged pod writes to a filesystem and to a block volume'
claim files Filesystem
claim raw Block
(for _ in $(seq 900); do reconcile_attachments || true; sleep 2; done) &>n0/logs/attacher.log &
start_writer n1

step 'it sees no error while the plugin and the server are killed, and then replaced'
node 1 'kill -KILL $(pidof glidefs glidefs-csi)'
advances output
pod=$(driver | jq -r .metadata.name)
token=$(get secret -n kube-system glidefs-api | jq -r .data.token)
install_chart 2GiB
eventually json_matches ".metadata.name != \"$pod\" and $IS_READY" driver
advances output
json_matches ".data.token == \"$token\"" get secret -n kube-system glidefs-api

step 'a drain moves it to a second node'
boot 2 "$NODES/root.img"
eventually json_matches '.spec.drivers[0].name == "glidefs.csi"' get csinode n2
records=$(output | tail -n 1)
kubectl drain n1 --ignore-daemonsets --force --timeout "${PATIENCE}s"
start_writer n2
continues_after "$records"
kubectl uncordon n1

step 'that node loses power, and gets the out-of-service taint'
records=$(output | tail -n 1)
destroy 2
kubectl taint node n2 node.kubernetes.io/out-of-service=nodeshutdown:NoExecute
eventually refuses NotFound get pod writer
start_writer n1
continues_after "$records"

step 'deleting the pod releases the volumes with all their data'
records=$(output | tail -n 1)
kubectl delete pod writer
eventually json_matches '.items == []' get volumeattachments
prints 0 node 1 'ls /sys/block/nbd*/pid /run/glidefs-csi/* 2>/dev/null | wc -l'
for volume in files raw; do
    json_matches '.owner_host == null' curl -fsSk -H "Authorization: Bearer $GLIDEFS_API_TOKEN" "$GLIDEFS_API/api/exports/csi-$volume/root"
    nbdcopy "nbd+unix:///csi-$volume?socket=$WORK/n0/nbd.sock" "$volume.img"
done
prints raw head -n 1 raw.img
e2fsck -fn files.img
has_records <(debugfs -R 'cat records' files.img 2>/dev/null) "$records"
step passed
