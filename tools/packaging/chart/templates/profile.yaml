# With this profile, commands in the pods need no options: kubectl exec POD -- ringkv status
apiVersion: v1
kind: ConfigMap
metadata:
  {{- include "ringkv.metadata" (list . "-profile") | nindent 2 }}
data:
  profile.toml: |
    endpoints = [{{ range until (int .Values.nodes) }}{{ if . }}, {{ end }}"{{ include "ringkv.host" (list $ .) }}:7051"{{ end }}]
    {{- if .Values.tls.enabled }}
    ca_file = "node-1/ca.crt"
    certificate_file = "node-1/tls.crt"
    key_file = "node-1/tls.key"
    {{- end }}
