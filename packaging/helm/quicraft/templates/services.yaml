# A headless Service that gives each pod a DNS name. Members must resolve each other to become
# ready.
apiVersion: v1
kind: Service
metadata:
  name: {{ include "quicraft.fullname" . }}-nodes
  labels: {{- include "quicraft.labels" . | nindent 4 }}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {{- include "quicraft.selector" . | nindent 4 }}
  ports:
    - { name: peers, port: 7101, protocol: UDP }
    - { name: clients, port: 7001, protocol: UDP }
---
apiVersion: v1
kind: Service
metadata:
  name: {{ include "quicraft.fullname" . }}
  labels:
    {{- include "quicraft.labels" . | nindent 4 }}
    app.kubernetes.io/component: clients
spec:
  selector: {{- include "quicraft.selector" . | nindent 4 }}
  ports:
    - { name: clients, port: 7001, protocol: UDP }
    - { name: http, port: 7201, protocol: TCP }
    {{- if .Values.etcd.enabled }}
    - { name: etcd, port: 2379, protocol: TCP }
    {{- end }}
