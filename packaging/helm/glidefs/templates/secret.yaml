{{- if not .Values.api.secret }}
apiVersion: v1
kind: Secret
metadata: {name: glidefs-api, namespace: {{ .Release.Namespace | quote }}}
{{- with lookup "v1" "Secret" .Release.Namespace "glidefs-api" }}
data: {{ toJson .data }}
{{- else }}
{{- $ca := genCA "glidefs-ca" 36500 }}
{{- $server := genSignedCert "glidefs" (list "127.0.0.1") (list "glidefs") 36500 $ca }}
data:
  token: {{ randAlphaNum 48 | b64enc }}
  ca.crt: {{ b64enc $ca.Cert }}
  tls.crt: {{ b64enc $server.Cert }}
  tls.key: {{ b64enc $server.Key }}
{{- end }}
{{- end }}
