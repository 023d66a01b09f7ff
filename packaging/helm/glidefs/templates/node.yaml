{{- $node := .Values.node | default dict }}
{{- $journal := .Values.journal | default dict }}
{{- $strategy := $node.updateStrategy | default (dict "type" "RollingUpdate") }}
{{- if not (has (dig "rollingUpdate" "maxSurge" 0 $strategy | toString) (list "0" "0%")) }}
{{- fail "node.updateStrategy cannot have a maxSurge, because two servers cannot share a node's cache and port; use maxUnavailable" }}
{{- end -}}
apiVersion: v1
kind: ServiceAccount
metadata: {name: glidefs-node, namespace: {{ .Release.Namespace | quote }}, annotations: {{ toJson .Values.serviceAccountAnnotations }}}
automountServiceAccountToken: false
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: glidefs
  namespace: {{ .Release.Namespace | quote }}
  annotations: {glidefs.csi/journal: {{ include "glidefs.journalEnabled" . | quote }}}
data:
  server.toml: {{ include "glidefs.serverConfig" . | toJson }}
  # A pod of 0.4.0 reads this key if its server restarts during an upgrade.
  glidefs.toml: {{ include "glidefs.config" . | toJson }}
---
apiVersion: apps/v1
kind: DaemonSet
metadata: {name: glidefs, namespace: {{ .Release.Namespace | quote }}}
spec:
  selector: {matchLabels: {app.kubernetes.io/name: glidefs, app.kubernetes.io/component: node}}
  updateStrategy: {{ toJson $strategy }}
  template:
    metadata:
      labels: {app.kubernetes.io/name: glidefs, app.kubernetes.io/component: node}
      annotations:
        checksum/config: {{ include "glidefs.serverConfig" . | sha256sum }}
        kubectl.kubernetes.io/default-container: server
    spec:
      {{- include "glidefs.pod" . | nindent 6 }}
      serviceAccountName: glidefs-node
      priorityClassName: {{ dig "priorityClassName" "system-node-critical" $node | quote }}
      tolerations: {{ concat (dig "tolerations" (list (dict "operator" "Exists")) $node) (.Values.tolerations | default list) | default list | toJson }}
      affinity: {{ $node.affinity | default dict | toJson }}
      terminationGracePeriodSeconds: {{ add (dig "unmountSeconds" 900 $node | int) (int .Values.drainSeconds) }}
      initContainers:
        {{- with $node.modprobeImage }}
        # The node's own modprobe knows its module format and options. A failure must not keep the server from starting.
        - name: modprobe
          image: {{ quote . }}
          imagePullPolicy: {{ $.Values.imagePullPolicy }}
          command: [sh, -c, "test -d /sys/module/nbd || chroot /host modprobe nbd || echo 'cannot load the nbd module; load it on the node' >&2"]
          resources: {{ $node.pluginResources | default dict | toJson }}
          securityContext: {privileged: true, runAsUser: 0}
          volumeMounts: [{name: host, mountPath: /host, readOnly: true}]
        {{- end }}
        # As a sidecar, the server stops only after the plugin has exited. The plugin's container cannot exit during an unmount,
        # which needs the server, and Kubernetes starts no new pod until it has.
        - name: server
          restartPolicy: Always
          # The CLI finds the token file through the configuration. GLIDEFS_API_TOKEN would override it, and go stale.
          {{- include "glidefs.container" . | nindent 10 }}
          command: [glidefs, run, --config, /etc/glidefs/glidefs.toml]
          {{- with .Values.storage.secret }}
          envFrom: [{secretRef: {name: {{ quote . }}}}]
          {{- end }}
          resources: {{ toJson .Values.serverResources }}
          # A liveness probe would kill a server that is still scanning its cache.
          readinessProbe: {httpGet: {scheme: HTTPS, port: {{ int .Values.api.port }}, path: /healthz}, timeoutSeconds: 6}
          securityContext:
            # The runtimes' default profiles block io_uring.
            seccompProfile: {type: Unconfined}
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            # io_uring locks memory, and the server must not wait for writeback to its own disks.
            capabilities: {drop: [ALL], add: [IPC_LOCK, SYS_RESOURCE]}
          volumeMounts:
            - {name: config, mountPath: /etc/glidefs, readOnly: true}
            - {name: api, mountPath: /run/secrets/glidefs, readOnly: true}
            - {name: cache, mountPath: /var/lib/glidefs}
            - {name: nbd, mountPath: /run/glidefs}
            - {name: tmp, mountPath: /tmp}
            {{- if .Values.storage.reloadKeys }}
            - {name: store-keys, mountPath: /run/secrets/store-keys, readOnly: true}
            {{- end }}
            {{- if $journal.secret }}
            - {name: journal-keys, mountPath: /run/secrets/journal-keys, readOnly: true}
            {{- end }}
            {{- if include "glidefs.storeCa" . }}
            - {name: store-ca, mountPath: /run/secrets/store, readOnly: true}
            {{- end }}
      containers:
        - name: plugin
          {{- include "glidefs.plugin" . | nindent 10 }}
          command:
            - glidefs-csi
            - --services=node
            # kubelet sends this path as the HTTP/2 authority, which is valid only with the @.
            - {{ printf "--endpoint=%s/plugins_registry/csi@glidefs.sock" .Values.kubeletDir | quote }}
            - --max-volumes={{ int .Values.maxVolumes }}
          resources: {{ $node.pluginResources | default dict | toJson }}
          securityContext: {privileged: true}
          volumeMounts:
            - {name: api, mountPath: /run/secrets/glidefs, readOnly: true}
            - {name: nbd, mountPath: /run/glidefs}
            - {name: records, mountPath: /run/glidefs-csi}
            - {name: tmp, mountPath: /tmp}
            - {name: dev, mountPath: /dev}
            - {name: kubelet, mountPath: {{ quote .Values.kubeletDir }}, mountPropagation: Bidirectional}
      volumes:
        - {name: config, configMap: {name: glidefs, items: [{key: server.toml, path: glidefs.toml}]}}
        - {name: api, secret: {secretName: {{ include "glidefs.apiSecret" . }}, defaultMode: 256}}
        - {name: cache, hostPath: {path: {{ quote .Values.cache.hostPath }}, type: DirectoryOrCreate}}
        - {name: nbd, emptyDir: {}}
        - {name: tmp, emptyDir: {}}
        # The next pod finds the devices through these records.
        - {name: records, hostPath: {path: /run/glidefs-csi, type: DirectoryOrCreate}}
        - {name: dev, hostPath: {path: /dev, type: Directory}}
        - {name: kubelet, hostPath: {path: {{ quote .Values.kubeletDir }}, type: Directory}}
        {{- if .Values.storage.reloadKeys }}
        - {name: store-keys, secret: {secretName: {{ required "storage.reloadKeys needs storage.secret" .Values.storage.secret | quote }}, defaultMode: 256}}
        {{- end }}
        {{- with $journal.secret }}
        - {name: journal-keys, secret: {secretName: {{ quote . }}, defaultMode: 256}}
        {{- end }}
        {{- with include "glidefs.storeCa" . }}
        - {name: store-ca, {{ . }}}
        {{- end }}
        {{- if $node.modprobeImage }}
        - {name: host, hostPath: {path: /, type: Directory}}
        {{- end }}
