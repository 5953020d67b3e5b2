# Gives each node its name.
apiVersion: v1
kind: Service
metadata:
  {{- include "ringkv.metadata" (list . "-nodes") | nindent 2 }}
spec:
  clusterIP: None
  # A node becomes ready only after it has reached the others.
  publishNotReadyAddresses: true
  selector:
    {{- include "ringkv.labels" . | nindent 4 }}
  ports:
    - { name: binary, port: 7051 }
    - { name: peer, port: 7061 }
    - { name: http, port: 8081 }
---
# The address for clients: it leads to nodes that are ready.
apiVersion: v1
kind: Service
metadata:
  {{- include "ringkv.metadata" (list . "") | nindent 2 }}
spec:
  selector:
    {{- include "ringkv.labels" . | nindent 4 }}
  ports:
    {{- range $name, $port := include "ringkv.clientPorts" . | fromYaml }}
    - { name: {{ $name }}, port: {{ $port }} }
    {{- end }}
