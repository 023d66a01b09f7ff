{{/*
`helm upgrade --reuse-values` ignores values.yaml, so every value that is newer than 0.4.0 may be missing. The templates therefore
repeat the defaults that matter. check.sh renders the chart without those values.
*/}}

{{- define "glidefs.apiSecret" -}}
{{ .Values.api.secret | default "glidefs-api" | quote }}
{{- end }}

{{/* A TOML string in which GlideFS expands no variable. */}}
{{- define "glidefs.text" -}}
{{ . | toString | replace "$" "$$" | toJson }}
{{- end }}

{{- define "glidefs.config" -}}
cache.dir = "/var/lib/glidefs"
cache.disk_size = {{ include "glidefs.text" .Values.cache.size }}
storage.url = {{ include "glidefs.text" (required "set storage.url, such as s3://my-bucket/cluster-a" .Values.storage.url) }}
{{- if .Values.storage.encrypted }}
storage.encryption_password = "${GLIDEFS_PASSWORD}"
{{- end }}
{{- with .Values.storage.endpoint }}
aws.endpoint = {{ include "glidefs.text" . }}
aws.allow_http = {{ hasPrefix "http://" . }}
{{- end }}
{{- with .Values.storage.region }}
aws.region = {{ include "glidefs.text" . }}
{{- end }}
{{- if .Values.storage.reloadKeys }}
aws.access_key_id_file = "/run/secrets/store-keys/AWS_ACCESS_KEY_ID"
aws.secret_access_key_file = "/run/secrets/store-keys/AWS_SECRET_ACCESS_KEY"
{{- end }}
{{- if include "glidefs.storeCa" . }}
aws.ca_bundle = "/run/secrets/store/ca.crt"
{{- end }}
servers.nbd.unix_socket = "/run/glidefs/nbd.sock"
servers.api.address = {{ include "glidefs.text" (printf "%s:%d" .Values.api.listen (int .Values.api.port)) }}
servers.api.advertised_host = "${GLIDEFS_NODE_ID}"
servers.api.token_file = "/run/secrets/glidefs/token"
servers.api.tls.certificate_file = "/run/secrets/glidefs/tls.crt"
servers.api.tls.key_file = "/run/secrets/glidefs/tls.key"
{{ .Values.extraConfig }}
{{- end }}

{{/* "true" or "false". The ConfigMap's annotation carries the choice from one upgrade to the next, and 0.4.0 has none. */}}
{{- define "glidefs.journalEnabled" -}}
{{- $enabled := dig "enabled" "auto" (.Values.journal | default dict) | toString }}
{{- if has $enabled (list "true" "false") }}
{{- $enabled }}
{{- else if ne $enabled "auto" }}
{{- fail "journal.enabled must be true, false or auto" }}
{{- else }}
{{- $previous := lookup "v1" "ConfigMap" .Release.Namespace "glidefs" | dig "metadata" "annotations" "glidefs.csi/journal" "false" }}
{{- or .Release.IsInstall (eq $previous "true") }}
{{- end }}
{{- end }}

{{/* glidefs.config, and the keys that a server of 0.4.0 rejects. They come first, because extraConfig may open a table. */}}
{{- define "glidefs.serverConfig" -}}
{{- $journal := .Values.journal | default dict }}
{{- if and (not $journal.url) (or $journal.endpoint $journal.region $journal.secret) }}
{{- fail "journal.endpoint, journal.region and journal.secret need journal.url" }}
{{- end }}
{{- if eq (include "glidefs.journalEnabled" .) "false" -}}
journal.enabled = false
{{ end }}
{{- with $journal.url -}}
journal.url = {{ include "glidefs.text" . }}
{{ end }}
{{- with $journal.endpoint -}}
journal.endpoint = {{ include "glidefs.text" . }}
{{ end }}
{{- if kindIs "bool" $journal.allowHttp -}}
journal.allow_http = {{ $journal.allowHttp }}
{{ else if $journal.endpoint -}}
journal.allow_http = {{ hasPrefix "http://" $journal.endpoint }}
{{ end }}
{{- with $journal.region -}}
journal.region = {{ include "glidefs.text" . }}
{{ end }}
{{- if $journal.secret -}}
journal.access_key_id_file = "/run/secrets/journal-keys/AWS_ACCESS_KEY_ID"
journal.secret_access_key_file = "/run/secrets/journal-keys/AWS_SECRET_ACCESS_KEY"
{{ end }}
{{- include "glidefs.config" . }}
{{- end }}

{{/* The volume source of the store's CA, if it has one. */}}
{{- define "glidefs.storeCa" -}}
{{- $ca := .Values.storage.ca | default dict }}
{{- $items := list (dict "key" ($ca.key | default "ca.crt") "path" "ca.crt") | toJson }}
{{- if and $ca.configMap $ca.secret }}
{{- fail "set only one of storage.ca.configMap and storage.ca.secret" }}
{{- else if $ca.configMap -}}
configMap: {name: {{ quote $ca.configMap }}, items: {{ $items }}}
{{- else if $ca.secret -}}
secret: {secretName: {{ quote $ca.secret }}, items: {{ $items }}}
{{- end }}
{{- end }}

{{/* The settings that every pod shares. */}}
{{- define "glidefs.pod" -}}
hostNetwork: true
dnsPolicy: ClusterFirstWithHostNet
imagePullSecrets: {{ toJson .Values.imagePullSecrets }}
nodeSelector: {{ toJson .Values.nodeSelector }}
{{- end }}

{{/* The settings of a container that runs or calls the node's server. `env` comes last, so that glidefs.plugin can extend it. */}}
{{- define "glidefs.container" -}}
image: {{ required "set image to the one that scripts/package built" .Values.image | quote }}
imagePullPolicy: {{ .Values.imagePullPolicy }}
env:
  - {name: GLIDEFS_NODE_ID, valueFrom: {fieldRef: {fieldPath: status.hostIP}}}
  - {name: GLIDEFS_API, value: "https://127.0.0.1:{{ int .Values.api.port }}"}
  - {name: GLIDEFS_API_CA_FILE, value: /run/secrets/glidefs/ca.crt}
{{- end }}

{{/* The settings of a container that runs the CSI driver. It prefers the token file, but the image of 0.4.0 reads only the variable. */}}
{{- define "glidefs.plugin" -}}
{{ include "glidefs.container" . }}
  - {name: GLIDEFS_API_TOKEN_FILE, value: /run/secrets/glidefs/token}
  - {name: GLIDEFS_API_TOKEN, valueFrom: {secretKeyRef: {name: {{ include "glidefs.apiSecret" . }}, key: token}}}
{{- end }}

{{- define "glidefs.hasSnapshots" -}}
{{ if .Capabilities.APIVersions.Has "snapshot.storage.k8s.io/v1" }}true{{ end }}
{{- end }}
