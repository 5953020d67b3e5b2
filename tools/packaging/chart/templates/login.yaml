{{- define "ringkv.loginPod" -}}
metadata:
  labels:
    app.kubernetes.io/name: ringkv-login
    app.kubernetes.io/instance: {{ .Release.Name | quote }}
    # The nodes' network policy admits pods with this label.
    {{ include "ringkv.name" . }}-client: "true"
  annotations: {{ toJson .Values.podAnnotations }}
spec:
  {{- include "ringkv.pod" . | nindent 2 }}
  restartPolicy: OnFailure
  # The script ignores SIGTERM, and can be interrupted anywhere.
  terminationGracePeriodSeconds: 1
  containers:
    - {{ include "ringkv.script" (list . "add-user") | indent 6 | trim }}
      args: [{{ .Values.login.user | quote }}]
      env:
        - { name: RINGKV_PROFILE, value: /etc/ringkv-profile }
      volumeMounts:
        - { name: profile, mountPath: /etc/ringkv-profile, readOnly: true }
        - { name: login, mountPath: /etc/ringkv-login, readOnly: true }
  volumes:
    - {{ include "ringkv.profileVolume" (list . 1) | indent 6 | trim }}
    - name: login
      secret:
        secretName: {{ include "ringkv.loginSecret" . | quote }}
        items: [{ key: password, path: password }]
        defaultMode: 288
{{- end -}}

{{- if and .Values.tls.enabled .Values.login.user (not .Values.maintenance) -}}
{{- $pod := include "ringkv.loginPod" . -}}
# Adds the user for applications. As a hook, it would fail every upgrade of a cluster that is down. A job cannot be changed, so each
# revision gets a new one.
apiVersion: batch/v1
kind: Job
metadata:
  {{- include "ringkv.metadata" (list . (printf "-login-%s" (print $pod .Release.Revision | sha256sum | trunc 8))) | nindent 2 }}
spec:
  template:
    {{- $pod | nindent 4 }}
{{- end }}
