{{- if .Values.networkPolicy.enabled }}
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ include "quicraft.fullname" . }}
  labels: {{- include "quicraft.labels" . | nindent 4 }}
spec:
  podSelector:
    matchLabels: {{- include "quicraft.selector" . | nindent 6 }}
  policyTypes: [Ingress]
  ingress:
    # Members connect to each other on both the peer port and the native client port.
    - from:
        - podSelector:
            matchLabels: {{- include "quicraft.selector" . | nindent 14 }}
      ports:
        - { port: 7101, protocol: UDP }
        - { port: 7101, protocol: TCP }
        - { port: 7001, protocol: UDP }
        - { port: 7001, protocol: TCP }
    - ports:
        - { port: 7001, protocol: UDP }
        - { port: 7001, protocol: TCP }
        - { port: 7201, protocol: TCP }
        {{- if .Values.etcd.enabled }}
        - { port: {{ .Values.etcd.port }}, protocol: TCP }
        {{- end }}
      {{- with .Values.networkPolicy.clients }}
      from: {{- toYaml . | nindent 8 }}
      {{- end }}
{{- end }}
