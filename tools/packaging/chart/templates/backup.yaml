{{- if and .Values.backup.url (not .Values.maintenance) -}}
{{- $backup := .Values.backup -}}
# The continuous backup. To end it, empty backup.url before `ringkv backup stop --yes`: Kubernetes would start the process again.
apiVersion: apps/v1
kind: Deployment
metadata:
  {{- include "ringkv.metadata" (list . "-backup") | nindent 2 }}
spec:
  # Two processes would keep replacing each other.
  replicas: 1
  strategy: { type: Recreate }
  selector:
    matchLabels:
      app.kubernetes.io/name: ringkv-backup
      app.kubernetes.io/instance: {{ .Release.Name | quote }}
  template:
    metadata:
      labels:
        app.kubernetes.io/name: ringkv-backup
        app.kubernetes.io/instance: {{ .Release.Name | quote }}
        # The nodes' network policy admits pods with this label.
        {{ include "ringkv.name" . }}-client: "true"
      annotations: {{ merge (dict "kubectl.kubernetes.io/default-container" "backup") .Values.podAnnotations | toJson }}
    spec:
      {{- include "ringkv.pod" . | nindent 6 }}
      {{- with $backup.serviceAccount }}
      serviceAccountName: {{ quote . }}
      {{- end }}
      {{- if .Values.tls.enabled }}
      initContainers:
        - {{ include "ringkv.script" (list . "add-backup-user") | indent 10 | trim }}
          env:
            - { name: RINGKV_PROFILE, value: /etc/ringkv-profile }
          volumeMounts:
            - { name: profile, mountPath: /etc/ringkv-profile, readOnly: true }
            - { name: authority, mountPath: /etc/ringkv-authority, readOnly: true }
            - { name: login, mountPath: /etc/ringkv }
      {{- end }}
      containers:
        - name: backup
          {{- include "ringkv.container" . | nindent 10 }}
          args:
            - backup
            - run
            - {{ quote $backup.url }}
            - --key=/etc/ringkv-backup/key
            {{- with $backup.keep }}
            - --keep={{ . }}
            {{- end }}
            {{- if $backup.serviceAccount }}
            - --cloud-credentials
            {{- end }}
          env:
            - { name: RINGKV_PROFILE, value: /etc/ringkv }
          {{- include "ringkv.backupEnv" . | nindent 10 }}
          resources:
            requests: { cpu: {{ quote $backup.cpu }}, memory: {{ $backup.memory }} }
            limits: { memory: {{ $backup.memory }} }
          volumeMounts:
            - { name: backup-key, mountPath: /etc/ringkv-backup, readOnly: true }
            {{- if .Values.tls.enabled }}
            - { name: authority, mountPath: /etc/ringkv-authority, readOnly: true }
            - { name: login, mountPath: /etc/ringkv, readOnly: true }
            {{- else }}
            - { name: profile, mountPath: /etc/ringkv, readOnly: true }
            {{- end }}
      volumes:
        - {{ include "ringkv.backupKeyVolume" . | indent 10 | trim }}
        - {{ include "ringkv.profileVolume" (list . 1) | indent 10 | trim }}
        {{- if .Values.tls.enabled }}
        - name: authority
          secret:
            secretName: {{ include "ringkv.tlsSecret" (list . 0) | quote }}
            items: [{ key: ca.crt, path: ca.crt }]
        - { name: login, emptyDir: { medium: Memory } }
        {{- end }}
{{- end }}
