{{- $monitor := .Values.serviceMonitor | default dict }}
{{- if $monitor.enabled -}}
# The Service's name becomes the label job="glidefs", which the alert rules select.
apiVersion: v1
kind: Service
metadata:
  name: glidefs
  namespace: {{ .Release.Namespace | quote }}
  labels: {app.kubernetes.io/name: glidefs, app.kubernetes.io/component: node}
spec:
  clusterIP: None
  selector: {app.kubernetes.io/name: glidefs, app.kubernetes.io/component: node}
  ports: [{name: api, port: {{ int .Values.api.port }}}]
---
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata: {name: glidefs, namespace: {{ .Release.Namespace | quote }}, labels: {{ $monitor.labels | default dict | toJson }}}
spec:
  selector: {matchLabels: {app.kubernetes.io/name: glidefs, app.kubernetes.io/component: node}}
  endpoints:
    - port: api
      scheme: https
      {{- with $monitor.interval }}
      interval: {{ quote . }}
      {{- end }}
      authorization: {credentials: {name: {{ include "glidefs.apiSecret" . }}, key: {{ $monitor.tokenKey | default "token" | quote }}}}
      tlsConfig:
        ca: {secret: {name: {{ include "glidefs.apiSecret" . }}, key: ca.crt}}
        serverName: {{ $monitor.serverName | default "glidefs" | quote }}
      relabelings: [{action: replace, sourceLabels: [__meta_kubernetes_pod_node_name], targetLabel: node}]
{{- end }}
