{{- /* A hook cannot found the cluster: with --wait, and in Argo CD, it would wait for ready pods, which wait for the founding. */ -}}
{{- $name := include "ringkv.name" . -}}
# The first pod records here that the cluster has been founded; see scripts/found. Do not delete it.
apiVersion: v1
kind: ConfigMap
metadata:
  {{- include "ringkv.metadata" (list . "-founded") | nindent 2 }}
---
apiVersion: v1
kind: ServiceAccount
metadata:
  {{- include "ringkv.metadata" (list . "") | nindent 2 }}
automountServiceAccountToken: false
{{- if .Values.found }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  {{- include "ringkv.metadata" (list . "") | nindent 2 }}
rules:
  - { apiGroups: [""], resources: [configmaps], resourceNames: [{{ $name }}-founded], verbs: [patch] }
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  {{- include "ringkv.metadata" (list . "") | nindent 2 }}
roleRef: { apiGroup: rbac.authorization.k8s.io, kind: Role, name: {{ $name }} }
subjects:
  - { kind: ServiceAccount, name: {{ $name }}, namespace: {{ .Release.Namespace | quote }} }
{{- end }}
