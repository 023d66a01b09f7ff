apiVersion: v1
kind: ServiceAccount
metadata: {name: glidefs-node, namespace: {{ .Release.Namespace | quote }}, annotations: {{ toJson .Values.serviceAccountAnnotations }}}
automountServiceAccountToken: false
---
apiVersion: v1
kind: ConfigMap
metadata: {name: glidefs, namespace: {{ .Release.Namespace | quote }}}
data:
  glidefs.toml: {{ include "glidefs.config" . | toJson }}
---
apiVersion: apps/v1
kind: DaemonSet
metadata: {name: glidefs, namespace: {{ .Release.Namespace | quote }}}
spec:
  selector: {matchLabels: {app.kubernetes.io/name: glidefs, app.kubernetes.io/component: node}}
  template:
    metadata:
      labels: {app.kubernetes.io/name: glidefs, app.kubernetes.io/component: node}
      annotations:
        checksum/config: {{ include "glidefs.config" . | sha256sum }}
        kubectl.kubernetes.io/default-container: server
    spec:
      {{- include "glidefs.pod" . | nindent 6 }}
      serviceAccountName: glidefs-node
      priorityClassName: system-node-critical
      terminationGracePeriodSeconds: {{ int .Values.drainSeconds }}
      containers:
        - name: server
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
        - name: plugin
          {{- include "glidefs.container" . | nindent 10 }}
          command:
            - glidefs-csi
            - --services=node
            # kubelet sends this path as the HTTP/2 authority, which is valid only with the @.
            - {{ printf "--endpoint=%s/plugins_registry/csi@glidefs.sock" .Values.kubeletDir | quote }}
            - --max-volumes={{ int .Values.maxVolumes }}
          securityContext: {privileged: true}
          volumeMounts:
            - {name: api, mountPath: /run/secrets/glidefs, readOnly: true}
            - {name: nbd, mountPath: /run/glidefs}
            - {name: records, mountPath: /run/glidefs-csi}
            - {name: tmp, mountPath: /tmp}
            - {name: dev, mountPath: /dev}
            - {name: kubelet, mountPath: {{ quote .Values.kubeletDir }}, mountPropagation: Bidirectional}
      volumes:
        - {name: config, configMap: {name: glidefs}}
        - {name: api, secret: {secretName: {{ include "glidefs.apiSecret" . }}, defaultMode: 256}}
        - {name: cache, hostPath: {path: {{ quote .Values.cache.hostPath }}, type: DirectoryOrCreate}}
        - {name: nbd, emptyDir: {}}
        - {name: tmp, emptyDir: {}}
        # The next pod finds the devices through these records.
        - {name: records, hostPath: {path: /run/glidefs-csi, type: DirectoryOrCreate}}
        - {name: dev, hostPath: {path: /dev, type: Directory}}
        - {name: kubelet, hostPath: {path: {{ quote .Values.kubeletDir }}, type: Directory}}
