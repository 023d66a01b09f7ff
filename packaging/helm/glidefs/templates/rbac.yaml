apiVersion: v1
kind: ServiceAccount
metadata: {name: glidefs-controller, namespace: {{ .Release.Namespace | quote }}}
---
# The permissions of the four sidecars. None of them may read Secrets.
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata: {name: glidefs-controller}
rules:
  - apiGroups: [""]
    resources: [nodes]
    verbs: &read [get, list, watch]
  - {apiGroups: [""], resources: [events], verbs: [create, list, patch, update, watch]}
  - {apiGroups: [""], resources: [persistentvolumes], verbs: [create, delete, get, list, patch, watch]}
  - {apiGroups: [""], resources: [persistentvolumeclaims], verbs: [get, list, update, watch]}
  - {apiGroups: [""], resources: [persistentvolumeclaims/status], verbs: [patch]}
  - {apiGroups: [storage.k8s.io], resources: [csinodes, storageclasses, volumeattributesclasses], verbs: *read}
  - {apiGroups: [storage.k8s.io], resources: [volumeattachments], verbs: [get, list, patch, watch]}
  - {apiGroups: [storage.k8s.io], resources: [volumeattachments/status], verbs: [patch]}
  - {apiGroups: [snapshot.storage.k8s.io], resources: [volumesnapshotclasses], verbs: *read}
  - {apiGroups: [snapshot.storage.k8s.io], resources: [volumesnapshots], verbs: [get, list, update, watch]}
  - {apiGroups: [snapshot.storage.k8s.io], resources: [volumesnapshotcontents], verbs: [get, list, patch, update, watch]}
  - {apiGroups: [snapshot.storage.k8s.io], resources: [volumesnapshotcontents/status], verbs: [patch, update]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata: {name: glidefs-controller, namespace: {{ .Release.Namespace | quote }}}
rules:
  - {apiGroups: [coordination.k8s.io], resources: [leases], verbs: [create, delete, get, list, update, watch]}
{{- range $kind := list "ClusterRole" "Role" }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: {{ $kind }}Binding
metadata: {name: glidefs-controller{{ if eq $kind "Role" }}, namespace: {{ $.Release.Namespace | quote }}{{ end }}}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: {{ $kind }}, name: glidefs-controller}
subjects: [{kind: ServiceAccount, name: glidefs-controller, namespace: {{ $.Release.Namespace | quote }}}]
{{- end }}
