{{- /* The secrets that the chart generates. It reads them back at every upgrade, and they outlast `helm uninstall`, like the volumes. */ -}}
{{- define "ringkv.secret" -}}
---
apiVersion: v1
kind: Secret
metadata:
  {{- include "ringkv.metadata" . | nindent 2 }}
  annotations:
    helm.sh/resource-policy: keep
{{- end -}}

{{- $name := include "ringkv.name" . -}}
{{- $namespace := .Release.Namespace -}}
{{- $makesCertificates := and .Values.tls.enabled (not .Values.tls.existingSecrets) -}}
{{- $makesPassword := and .Values.tls.enabled .Values.login.user (not .Values.login.existingSecret) -}}
{{- /* An API server answers with a list even if the namespace does not exist yet. */ -}}
{{- if and (or $makesCertificates $makesPassword) (not (lookup "v1" "ServiceAccount" $namespace "")) -}}
{{- fail "without a connection to Kubernetes, as in `helm template` and Argo CD, every run would replace the certificates and the password of a running cluster; set tls.existingSecrets and login.existingSecret (see values.yaml), or give --dry-run=server" -}}
{{- end -}}

{{- $authority := dict -}}
{{- if $makesCertificates -}}
{{- $authority = (lookup "v1" "Secret" $namespace (print $name "-authority")).data -}}
{{- if not $authority -}}
  {{- if lookup "apps/v1" "StatefulSet" $namespace $name | dig "metadata" "annotations" "ringkv/tls" "" | eq (include "ringkv.tlsMode" .) -}}
    {{- fail (printf "the secret %s-authority is missing, and a new authority would lock out all clients; restore it from `helm get manifest`, or run `helm uninstall --wait`, which keeps the volumes, and install again" $name) -}}
  {{- end -}}
  {{- $new := genCAWithKey (printf "RingKV %s.%s" $name $namespace) 3650 (genPrivateKey "ecdsa") -}}
  {{- $authority = dict "ca.crt" (b64enc $new.Cert) "ca.key" (b64enc $new.Key) -}}
{{- end }}
{{ include "ringkv.secret" (list . "-authority") }}
immutable: true
data: {{ toJson $authority }}

{{- range until (int .Values.nodes) }}
{{- $hosts := printf "%s %s localhost" (include "ringkv.host" (list $ .)) (include "ringkv.clientHosts" $) -}}
{{- $old := lookup "v1" "Secret" $namespace (include "ringkv.tlsSecret" (list $ .)) -}}
{{- $data := $old.data -}}
{{- if or (ne (dig "data" "ca.crt" "" $old) (get $authority "ca.crt")) (ne (dig "metadata" "annotations" "ringkv/hosts" "" $old) $hosts) -}}
  {{- $addresses := list "127.0.0.1" "::1" -}}
  {{- $names := list -}}
  {{- range splitList " " $hosts | uniq -}}
    {{- if regexMatch "^[0-9.]+$|:" . }}{{ $addresses = append $addresses . }}{{ else }}{{ $names = append $names . }}{{ end -}}
  {{- end -}}
  {{- $signer := buildCustomCert (get $authority "ca.crt") (get $authority "ca.key") -}}
  {{- $new := genSignedCertWithKey (printf "node %d" (add1 .)) $addresses $names 3650 $signer (genPrivateKey "ecdsa") -}}
  {{- $data = dict "ca.crt" (get $authority "ca.crt") "tls.crt" (b64enc $new.Cert) "tls.key" (b64enc $new.Key) -}}
{{- end }}
{{ include "ringkv.secret" (list $ (printf "-tls-%d" .)) }}
    ringkv/hosts: {{ quote $hosts }}
type: kubernetes.io/tls
data: {{ toJson $data }}
{{- end }}
{{- end }}

{{- if $makesPassword }}
{{ include "ringkv.secret" (list . "-login") }}
data:
  username: {{ b64enc .Values.login.user | quote }}
  password: {{ lookup "v1" "Secret" $namespace (print $name "-login") | dig "data" "password" (randAlphaNum 32 | b64enc) | quote }}
  {{- with $authority }}
  ca.crt: {{ get . "ca.crt" }}
  {{- end }}
{{- end }}
