{{- $name := include "ringkv.name" . -}}
# Every shard needs two of its three replicas. A node counts again when it has caught up.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  {{- include "ringkv.metadata" (list . "") | nindent 2 }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels:
      {{- include "ringkv.labels" . | nindent 6 }}
{{- if .Values.networkPolicy.enabled }}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  {{- include "ringkv.metadata" (list . "") | nindent 2 }}
spec:
  podSelector:
    matchLabels:
      {{- include "ringkv.labels" . | nindent 6 }}
  policyTypes: [Ingress]
  ingress:
    - from:
        - podSelector:
            matchLabels:
              {{- include "ringkv.labels" . | nindent 14 }}
    - from:
        - podSelector:
            matchLabels: { {{ $name }}-client: "true" }
        {{- range .Values.networkPolicy.from }}
        - {{ toJson . }}
        {{- end }}
      ports:
        {{- range $name, $_ := include "ringkv.clientPorts" . | fromYaml }}
        - port: {{ $name }}
        {{- end }}
{{- end }}
{{- if .Values.refuseScaling }}
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: {{ $name }}.{{ .Release.Namespace }}
spec:
  matchConstraints:
    namespaceSelector:
      matchLabels: { kubernetes.io/metadata.name: {{ .Release.Namespace | quote }} }
    resourceRules:
      - apiGroups: [apps]
        apiVersions: [v1]
        operations: [UPDATE]
        resources: [statefulsets, statefulsets/scale]
        resourceNames: [{{ $name }}]
  validations:
    - expression: "!has(object.spec.replicas) || object.spec.replicas in [0, {{ .Values.nodes }}]"
      message: the cluster has {{ .Values.nodes }} nodes, and more or fewer pods do not add or remove nodes
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: {{ $name }}.{{ .Release.Namespace }}
spec:
  policyName: {{ $name }}.{{ .Release.Namespace }}
  validationActions: [Deny]
{{- end }}
