{{- if and .Values.certManager.enabled (not .Values.existingSecret) }}
{{- $name := include "quicraft.fullname" . }}
{{- $cluster := include "quicraft.cluster" . }}
apiVersion: cert-manager.io/v1
kind: Issuer
metadata:
  name: {{ $name }}-self-signed
  labels: {{- include "quicraft.labels" . | nindent 4 }}
spec:
  selfSigned: {}
---
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: {{ $name }}-ca
  labels: {{- include "quicraft.labels" . | nindent 4 }}
spec:
  secretName: {{ $name }}-ca
  isCA: true
  commonName: {{ $cluster }} authority
  uris: ["quicraft://{{ $cluster }}/ca"]
  duration: 87600h
  privateKey: { algorithm: ECDSA, size: 256, rotationPolicy: Never }
  issuerRef: { kind: Issuer, name: {{ $name }}-self-signed }
---
apiVersion: cert-manager.io/v1
kind: Issuer
metadata:
  name: {{ $name }}
  labels: {{- include "quicraft.labels" . | nindent 4 }}
spec:
  ca:
    secretName: {{ $name }}-ca
{{- range $i := until (int .Values.replicaCount) }}
---
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: {{ $name }}-{{ $i }}
  labels: {{- include "quicraft.labels" $ | nindent 4 }}
spec:
  secretName: {{ $name }}-{{ $i }}-tls
  commonName: {{ $name }}-{{ $i }}
  uris: ["quicraft://{{ $cluster }}/node/{{ $name }}-{{ $i }}"]
  # Native connections verify the first name. etcd clients verify one of the remaining names.
  dnsNames:
    - {{ $name }}-{{ $i }}.{{ $cluster }}.quicraft
    - {{ include "quicraft.host" (list $ $i) }}
    - {{ include "quicraft.host" (list $ $i) }}.{{ $.Values.clusterDomain }}
    - {{ $name }}.{{ $.Release.Namespace }}.svc
    - {{ $name }}.{{ $.Release.Namespace }}.svc.{{ $.Values.clusterDomain }}
    - {{ $name }}.{{ $.Release.Namespace }}
    - {{ $name }}
    # For etcd clients that connect through `kubectl port-forward`.
    - localhost
  usages: [digital signature, server auth, client auth]
  duration: {{ $.Values.certManager.duration }}
  renewBefore: {{ $.Values.certManager.renewBefore }}
  privateKey: { algorithm: ECDSA, size: 256, rotationPolicy: Always }
  issuerRef: { kind: Issuer, name: {{ $name }} }
{{- end }}
---
# The admin client certificate. Use it as a template for other clients.
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: {{ $name }}-client
  labels: {{- include "quicraft.labels" . | nindent 4 }}
spec:
  secretName: {{ $name }}-client-tls
  commonName: client
  uris: ["quicraft://{{ $cluster }}/client/client?role=admin"]
  usages: [digital signature, client auth]
  duration: {{ .Values.certManager.duration }}
  renewBefore: {{ .Values.certManager.renewBefore }}
  privateKey: { algorithm: ECDSA, size: 256, rotationPolicy: Always }
  issuerRef: { kind: Issuer, name: {{ $name }} }
{{- end }}
