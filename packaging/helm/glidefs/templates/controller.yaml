{{- $controller := .Values.controller }}
{{- /* The controller calls the server on its own node, so by default it runs only where a server does. */}}
{{- $affinity := $controller.affinity | default dict | deepCopy }}
{{- if and (not $affinity.nodeAffinity) ((.Values.node).affinity).nodeAffinity }}
{{- $_ := set $affinity "nodeAffinity" .Values.node.affinity.nodeAffinity }}
{{- end }}
{{- /* A sidecar's lease names its host, so two replicas on one node would both lead. */}}
{{- $apart := dict "topologyKey" "kubernetes.io/hostname" "labelSelector" (dict "matchLabels" (dict "app.kubernetes.io/name" "glidefs" "app.kubernetes.io/component" "controller")) }}
{{- $anti := $affinity.podAntiAffinity | default dict }}
{{- $_ := set $anti "requiredDuringSchedulingIgnoredDuringExecution" (append ($anti.requiredDuringSchedulingIgnoredDuringExecution | default list) $apart) }}
{{- $_ := set $affinity "podAntiAffinity" $anti }}
{{- /* If Kubernetes filled in these defaults, Helm could not remove them for a later change to Recreate. */}}
{{- $strategy := $controller.updateStrategy | default (dict "type" "RollingUpdate") | deepCopy }}
{{- if and (ne (toString $strategy.type) "Recreate") (not $strategy.rollingUpdate) }}
{{- $_ := set $strategy "rollingUpdate" (dict "maxSurge" 0 "maxUnavailable" 1) }}
{{- end -}}
apiVersion: apps/v1
kind: Deployment
metadata: {name: glidefs-controller, namespace: {{ .Release.Namespace | quote }}}
spec:
  replicas: {{ int .Values.controller.replicas }}
  selector: {matchLabels: {app.kubernetes.io/name: glidefs, app.kubernetes.io/component: controller}}
  strategy: {{ toJson $strategy }}
  template:
    metadata:
      labels: {app.kubernetes.io/name: glidefs, app.kubernetes.io/component: controller}
    spec:
      {{- include "glidefs.pod" . | nindent 6 }}
      serviceAccountName: glidefs-controller
      priorityClassName: {{ dig "priorityClassName" "system-cluster-critical" $controller | quote }}
      tolerations: {{ concat ($controller.tolerations | default list) (.Values.tolerations | default list) | default list | toJson }}
      affinity: {{ toJson $affinity }}
      securityContext: {runAsUser: 65534, runAsNonRoot: true, seccompProfile: {type: RuntimeDefault}}
      containers:
        - name: plugin
          {{- include "glidefs.plugin" . | nindent 10 }}
          command: [glidefs-csi, --services=controller, --endpoint=/csi/csi.sock]
          # Both probe the node's server. When the plugin restarts, its sidecars exit, and their leases go to another replica.
          startupProbe: {tcpSocket: {port: {{ int .Values.api.port }}}, periodSeconds: 2, failureThreshold: 1800}
          livenessProbe: {tcpSocket: {port: {{ int .Values.api.port }}}, periodSeconds: 5, timeoutSeconds: 5, failureThreshold: 4}
          resources: {{ $controller.pluginResources | default dict | toJson }}
          securityContext: &restricted {allowPrivilegeEscalation: false, readOnlyRootFilesystem: true, capabilities: {drop: [ALL]}}
          volumeMounts:
            - {name: api, mountPath: /run/secrets/glidefs, readOnly: true}
            - {name: socket, mountPath: /csi}
        {{- range $name, $image := .Values.controller.sidecars }}
        {{- if or (ne $name "snapshotter") (include "glidefs.hasSnapshots" $) }}
        - name: {{ $name }}
          image: {{ quote $image }}
          args:
            - --csi-address=/csi/csi.sock
            - --leader-election
            - --timeout=120s
            - --kube-api-qps=50
            - --kube-api-burst=100
            {{- if eq $name "provisioner" }}
            # Kubernetes applies a pod's fsGroup only to a volume that names its filesystem.
            - --default-fstype=ext4
            {{- else if eq $name "resizer" }}
            - --handle-volume-inuse-error=false
            {{- if semverCompare "<1.32.0-0" $.Capabilities.KubeVersion.Version }}
            # This feature needs status fields that older releases of Kubernetes drop.
            - --feature-gates=RecoverVolumeExpansionFailure=false
            {{- end }}
            {{- else }}
            - --worker-threads=100
            {{- end }}
          resources: {{ $controller.sidecarResources | default dict | toJson }}
          securityContext: *restricted
          volumeMounts: [{name: socket, mountPath: /csi}]
        {{- end }}
        {{- end }}
      volumes:
        - {name: api, secret: {secretName: {{ include "glidefs.apiSecret" . }}, items: [{key: ca.crt, path: ca.crt}, {key: token, path: token}]}}
        - {name: socket, emptyDir: {}}
