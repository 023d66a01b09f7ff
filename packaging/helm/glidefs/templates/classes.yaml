apiVersion: storage.k8s.io/v1
kind: CSIDriver
metadata: {name: glidefs.csi}
# Attaching is how Kubernetes tells the driver when to fence a node.
spec: {attachRequired: true, fsGroupPolicy: File}
{{- range $name, $class := .Values.storageClasses }}
---
apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata:
  name: {{ quote $name }}
  annotations: {storageclass.kubernetes.io/is-default-class: {{ $class.isDefault | default false | quote }}}
provisioner: glidefs.csi
allowVolumeExpansion: true
reclaimPolicy: {{ $class.reclaimPolicy | default "Delete" | quote }}
# Deleting a file then frees its space in the bucket.
mountOptions: {{ $class.mountOptions | default (list "discard") | toJson }}
parameters:
  {{- range $key, $value := $class.parameters }}
  {{ quote $key }}: {{ ternary (int64 $value) $value (kindIs "float64" $value) | quote }}
  {{- end }}
{{- end }}
{{- if include "glidefs.hasSnapshots" . }}
---
apiVersion: snapshot.storage.k8s.io/v1
kind: VolumeSnapshotClass
metadata: {name: glidefs}
driver: glidefs.csi
deletionPolicy: Delete
{{- end }}
