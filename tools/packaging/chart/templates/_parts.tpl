{{- define "ringkv.name" -}}
{{ contains "ringkv" .Release.Name | ternary .Release.Name (printf "%s-ringkv" .Release.Name) }}
{{- end }}

{{/* The labels that select the nodes. */}}
{{- define "ringkv.labels" -}}
app.kubernetes.io/name: ringkv
app.kubernetes.io/instance: {{ .Release.Name | quote }}
{{- end }}

{{/* The metadata of an object, from the root and the suffix of its name. */}}
{{- define "ringkv.metadata" -}}
{{- $root := first . -}}
name: {{ include "ringkv.name" $root }}{{ last . }}
namespace: {{ $root.Release.Namespace | quote }}
labels:
  {{- include "ringkv.labels" $root | nindent 2 }}
{{- end }}

{{/* The host of a node, from the root and the number of its pod. */}}
{{- define "ringkv.host" -}}
{{- $name := include "ringkv.name" (first .) -}}
{{ $name }}-{{ last . }}.{{ $name }}-nodes.{{ (first .).Release.Namespace }}.svc
{{- end }}

{{/* The names that clients use, separated by spaces. */}}
{{- define "ringkv.clientHosts" -}}
{{- $name := include "ringkv.name" . -}}
{{- $full := printf "%s.%s" $name .Release.Namespace -}}
{{ concat (list $name $full (printf "%s.svc" $full) (printf "%s.svc.%s" $full .Values.clusterDomain)) .Values.hosts | uniq | join " " }}
{{- end }}

{{/* The secret with the certificate of a node, from the root and the number of its pod. */}}
{{- define "ringkv.tlsSecret" -}}
{{- with (first .).Values.tls.existingSecrets -}}
{{ index . (last $) }}
{{- else -}}
{{ include "ringkv.name" (first .) }}-tls-{{ last . }}
{{- end }}
{{- end }}

{{- define "ringkv.loginSecret" -}}
{{ .Values.login.existingSecret | default (printf "%s-login" (include "ringkv.name" .)) }}
{{- end }}

{{/* The ports for clients, as a map from their names. `redis` and `redis-cluster` serve the namespaces; see docs/redis-namespaces.md. */}}
{{- define "ringkv.clientPorts" -}}
{binary: 7051, http: 8081, redis-one-shard: 62791, redis: 63791, redis-cluster: 64791}
{{- end }}

{{/* What all pods have in their spec. */}}
{{- define "ringkv.pod" -}}
automountServiceAccountToken: false
enableServiceLinks: false
securityContext:
  runAsNonRoot: true
  runAsUser: 10001
  runAsGroup: 10001
  fsGroup: 10001
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile: {{ toJson .Values.seccompProfile }}
{{- with .Values.imagePullSecrets }}
imagePullSecrets:
  {{- range . }}
  - name: {{ quote . }}
  {{- end }}
{{- end }}
{{- range $key, $value := pick .Values "nodeSelector" "tolerations" "priorityClassName" }}
{{- if $value }}
{{ $key }}: {{ toJson $value }}
{{- end }}
{{- end }}
{{- end }}

{{/* What all containers have. */}}
{{- define "ringkv.container" -}}
image: {{ .Values.image | quote }}
imagePullPolicy: {{ .Values.imagePullPolicy }}
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities: { drop: [ALL] }
{{- end }}

{{/* A container that runs a file of scripts/, from the root and the file's name. The text is in the pod, so it changes with the image. */}}
{{- define "ringkv.script" -}}
name: {{ last . }}
{{ include "ringkv.container" (first .) }}
command:
  - bash
  - -c
  - |
    {{- (first .).Files.Get (printf "scripts/%s" (last .)) | trim | nindent 4 }}
  - {{ last . }}
terminationMessagePolicy: FallbackToLogsOnError
resources:
  requests: { cpu: 50m, memory: 256Mi }
  limits: { memory: 256Mi }
{{- end }}

{{/* A volume that is a profile with all permissions, from the root and the number of nodes whose certificates it has. */}}
{{- define "ringkv.profileVolume" -}}
{{- $root := first . -}}
name: profile
projected:
  # The mode is 0440.
  defaultMode: 288
  sources:
    - configMap: { name: {{ include "ringkv.name" $root }}-profile }
    {{- if $root.Values.tls.enabled }}
    {{- range until (int (last .)) }}
    - secret:
        name: {{ include "ringkv.tlsSecret" (list $root .) | quote }}
        items:
          {{- $id := add1 . }}
          {{- range list "ca.crt" "tls.crt" "tls.key" }}
          - { key: {{ . }}, path: node-{{ $id }}/{{ . }} }
          {{- end }}
    {{- end }}
    {{- end }}
{{- end }}

{{- define "ringkv.backupKeyVolume" -}}
name: backup-key
secret:
  secretName: {{ .Values.backup.keySecret | default (printf "%s-backup-key" (include "ringkv.name" .)) | quote }}
  defaultMode: 288
{{- end }}

{{- define "ringkv.backupEnv" -}}
envFrom:
  - secretRef:
      name: {{ .Values.backup.envSecret | default (printf "%s-backup" (include "ringkv.name" .)) | quote }}
      optional: {{ and (not .Values.backup.envSecret) (ne .Values.backup.serviceAccount "") }}
{{- end }}

{{/* A script for sed that writes the certificates and `config` into the output of `ringkv init`. */}}
{{- define "ringkv.edits" -}}
{{- $config := deepCopy .Values.config -}}
{{- if .Values.tls.enabled -}}
{{- $dir := "/etc/ringkv-profile/node-@ID@/" -}}
{{- $_ := set $config "security" (dict "ca_file" (print $dir "ca.crt") "certificate_file" (print $dir "tls.crt") "key_file" (print $dir "tls.key")) -}}
{{- end -}}
{{- range $section, $keys := $config -}}
{{- range $key, $value := $keys -}}
/^\[{{ $section }}\]/,/^\[/{/^{{ $key }} *=/d}
/^\[{{ $section }}\]/a {{ $key }} = {{ toRawJson $value }}
{{ end -}}
{{- end -}}
{{- end }}

{{/* Says which certificates the nodes use. Nodes that differ in this cannot reach each other. */}}
{{- define "ringkv.tlsMode" -}}
{{- if not .Values.tls.enabled }}no TLS
{{- else if .Values.tls.existingSecrets }}the secrets {{ join ", " .Values.tls.existingSecrets }}
{{- else }}the chart's certificates
{{- end }}
{{- end }}
