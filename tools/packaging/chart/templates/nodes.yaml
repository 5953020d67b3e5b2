{{- $name := include "ringkv.name" . -}}
{{- $founds := and .Values.found (not .Values.maintenance) -}}
{{- $restores := and .Values.maintenance .Values.backup.url -}}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  {{- include "ringkv.metadata" (list . "") | nindent 2 }}
  annotations:
    ringkv/tls: {{ include "ringkv.tlsMode" . | quote }}
spec:
  serviceName: {{ $name }}-nodes
  # Do not scale this set: its nodes are those of the --node options.
  replicas: {{ .Values.nodes }}
  # The first pod is not ready before the others run.
  podManagementPolicy: Parallel
  # A rolling update of parallel pods would stop a node while another is down, despite the disruption budget. So a change of
  # this template takes effect when you delete the pods, one after the other: see NOTES.txt.
  updateStrategy: { type: OnDelete }
  selector:
    matchLabels:
      {{- include "ringkv.labels" . | nindent 6 }}
  template:
    metadata:
      labels:
        {{- include "ringkv.labels" . | nindent 8 }}
      annotations: {{ merge (dict "kubectl.kubernetes.io/default-container" "ringkv") .Values.podAnnotations | toJson }}
    spec:
      {{- include "ringkv.pod" . | nindent 6 }}
      serviceAccountName: {{ and $restores .Values.backup.serviceAccount | default $name | quote }}
      terminationGracePeriodSeconds: 60
      {{- if .Values.separateMachines }}
      # The loss of a machine with two nodes would stop the cluster.
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels:
                  {{- include "ringkv.labels" . | nindent 18 }}
      {{- end }}
      initContainers:
        - {{ include "ringkv.script" (list . "configure") | indent 10 | trim }}
          args:
            - --data-dir=/var/lib/ringkv/data
            - --bind=0.0.0.0
            - --no-pin
            - --cores={{ .Values.cores }}
            - --memory={{ .Values.memory }}
            - --shards={{ .Values.shards }}
            - --cluster={{ $name }}.{{ .Release.Namespace }}
            {{- range until (int .Values.nodes) }}
            - --node={{ add1 . }}={{ include "ringkv.host" (list $ .) }}
            {{- end }}
            {{- range include "ringkv.clientHosts" . | splitList " " }}
            - {{ print "--host=" . | quote }}
            {{- end }}
            {{- if not .Values.tls.enabled }}
            - --open
            {{- end }}
          env:
            - { name: POD, valueFrom: { fieldRef: { fieldPath: metadata.name } } }
            - { name: NODES, value: {{ .Values.nodes | quote }} }
            - { name: EDITS, value: {{ include "ringkv.edits" . | quote }} }
          volumeMounts:
            - { name: config, mountPath: /etc/ringkv }
        {{- if $founds }}
        - {{ include "ringkv.script" (list . "found") | indent 10 | trim }}
          env:
            - { name: POD, valueFrom: { fieldRef: { fieldPath: metadata.name } } }
            - { name: NAMESPACE, value: {{ .Release.Namespace | quote }} }
            - { name: RECORD, value: {{ $name }}-founded }
          volumeMounts:
            - { name: data, mountPath: /var/lib/ringkv }
            - { name: config, mountPath: /etc/ringkv, readOnly: true }
            - { name: profile, mountPath: /etc/ringkv-profile, readOnly: true }
            # Only this container gets a token for the API server.
            - { name: account, mountPath: /var/run/ringkv-account, readOnly: true }
        {{- end }}
      containers:
        - name: ringkv
          {{- include "ringkv.container" . | nindent 10 }}
          env:
            - { name: RINGKV_PROFILE, value: /etc/ringkv-profile }
          {{- if .Values.maintenance }}
          command: [bash, -c, "trap exit TERM; sleep infinity & wait"]
          {{- if $restores }}
          {{- include "ringkv.backupEnv" . | nindent 10 }}
          {{- end }}
          {{- else }}
          args: [serve, --config=/etc/ringkv/ringkv.toml]
          # /health answers while the node replays its log, so no startup probe is needed. The probes need no TLS and no login.
          livenessProbe:
            httpGet: { path: /health, port: http }
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 6
          readinessProbe:
            httpGet: { path: /ready, port: http }
            periodSeconds: 2
            timeoutSeconds: 2
          lifecycle:
            # The node serves on until the service has stopped sending it new connections.
            preStop:
              exec: { command: [sleep, "5"] }
          {{- end }}
          ports:
            - { name: peer, containerPort: 7061 }
            {{- range $name, $port := include "ringkv.clientPorts" . | fromYaml }}
            - { name: {{ $name }}, containerPort: {{ $port }} }
            {{- end }}
          # A limit on CPU time would delay heartbeats.
          resources:
            requests: { cpu: {{ .Values.cpu | default .Values.cores | quote }}, memory: {{ .Values.memory }} }
            limits: { memory: {{ .Values.memory }} }
          volumeMounts:
            - { name: data, mountPath: /var/lib/ringkv }
            - { name: config, mountPath: /etc/ringkv }
            - { name: profile, mountPath: /etc/ringkv-profile, readOnly: true }
            {{- if $restores }}
            - { name: backup-key, mountPath: /etc/ringkv-backup, readOnly: true }
            {{- end }}
      volumes:
        - { name: config, emptyDir: {} }
        # The pods of a StatefulSet cannot mount different secrets, so each has the certificates of all nodes.
        - {{ include "ringkv.profileVolume" (list . .Values.nodes) | indent 10 | trim }}
        {{- if $founds }}
        - name: account
          projected:
            sources:
              - serviceAccountToken: { path: token, expirationSeconds: 3600 }
              - configMap: { name: kube-root-ca.crt }
        {{- end }}
        {{- if $restores }}
        - {{ include "ringkv.backupKeyVolume" . | indent 10 | trim }}
        {{- end }}
  volumeClaimTemplates:
    - metadata:
        name: data
        # The API server refuses every change of this template, and so of these values. The claims keep them after `helm uninstall`.
        annotations:
          ringkv/nodes: {{ .Values.nodes | quote }}
          ringkv/shards: {{ .Values.shards | quote }}
          ringkv/volume: {{ toJson .Values.volume | quote }}
      spec:
        accessModes: [ReadWriteOnce]
        {{- with .Values.volume.storageClass }}
        storageClassName: {{ quote . }}
        {{- end }}
        resources:
          requests: { storage: {{ .Values.volume.size }} }
