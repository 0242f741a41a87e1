apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ include "quicraft.fullname" . }}
  labels: {{- include "quicraft.labels" . | nindent 4 }}
data:
  node.toml: |
    data = "/var/lib/quicraft/data"
    certs = "/etc/quicraft/certs"
    peer_listen = "{{ .Values.listen }}:7101"
    client_listen = "{{ .Values.listen }}:7001"
    http_listen = "{{ .Values.listen }}:7201"
    {{- if .Values.etcd.enabled }}
    etcd_listen = "{{ .Values.listen }}:{{ .Values.etcd.port }}"
    etcd_tls = {{ .Values.etcd.tls | quote }}
    {{- if eq .Values.etcd.tls "off" }}
    etcd_insecure = true
    {{- end }}
    {{- end }}
    {{- with .Values.backup.target }}
    backup_target = {{ . | quote }}
    {{- end }}
    {{- with .Values.config }}
    {{- . | trim | nindent 4 }}
    {{- end }}
    {{- range $i := until (int .Values.replicaCount) }}

    [[members]]
    id = {{ add1 $i }}
    name = "{{ include "quicraft.fullname" $ }}-{{ $i }}"
    peer = "{{ include "quicraft.host" (list $ $i) }}:7101"
    client = "{{ include "quicraft.host" (list $ $i) }}:7001"
    {{- end }}
