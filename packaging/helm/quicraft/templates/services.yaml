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
    - { name: peers-tcp, port: 7101, protocol: TCP }
    - { name: clients, port: 7001, protocol: UDP }
    - { name: clients-tcp, port: 7001, protocol: TCP }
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
    - { name: clients-tcp, port: 7001, protocol: TCP }
    - { name: http, port: 7201, protocol: TCP }
    {{- if .Values.etcd.enabled }}
    - { name: etcd, port: {{ .Values.etcd.port }}, protocol: TCP }
    {{- end }}
