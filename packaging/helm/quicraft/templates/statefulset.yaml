{{- $name := include "quicraft.fullname" . -}}
{{- if and (not .Values.existingSecret) (not .Values.certManager.enabled) }}
{{- fail "set existingSecret to a secret with the cluster's certificates, or certManager.enabled: see the chart's README.md" }}
{{- end }}
{{- if and .Values.restore.source (ne (int .Values.replicaCount) 1) }}
{{- fail "restore.source requires replicaCount=1: restore one pod, then scale up as the chart's README.md describes" }}
{{- end }}
{{- if and (or .Values.restore.at .Values.restore.revision) (not .Values.restore.source) }}
{{- fail "restore.at and restore.revision require restore.source" }}
{{- end }}
{{- if and (or (hasPrefix "/" .Values.backup.target) (hasPrefix "/" .Values.restore.source)) (not .Values.backup.existingClaim) }}
{{- fail "a directory in backup.target or restore.source requires backup.existingClaim" }}
{{- end }}
{{- $old := lookup "apps/v1" "StatefulSet" .Release.Namespace $name }}
{{- if and $old (gt (int $old.spec.replicas) (int .Values.replicaCount)) (not .Values.membersAreRemoved) }}
{{- fail (printf "%s has %d replicas: remove the members above %d with `quicraft member remove` first, then add --set membersAreRemoved=true" $name (int $old.spec.replicas) (int .Values.replicaCount)) }}
{{- end }}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $name }}
  labels: {{- include "quicraft.labels" . | nindent 4 }}
spec:
  serviceName: {{ $name }}-nodes
  replicas: {{ .Values.replicaCount }}
  # Start all pods together, because bootstrap requires every initial member.
  podManagementPolicy: Parallel
  selector:
    matchLabels: {{- include "quicraft.selector" . | nindent 6 }}
  template:
    metadata:
      labels:
        {{- include "quicraft.selector" . | nindent 8 }}
        {{- with .Values.podLabels }}{{ toYaml . | nindent 8 }}{{ end }}
      annotations:
        checksum/config: {{ include (print $.Template.BasePath "/configmap.yaml") . | sha256sum }}
        {{- with .Values.podAnnotations }}{{ toYaml . | nindent 8 }}{{ end }}
    spec:
      automountServiceAccountToken: false
      {{- with .Values.serviceAccountName }}
      serviceAccountName: {{ . }}
      {{- end }}
      enableServiceLinks: false
      terminationGracePeriodSeconds: {{ .Values.terminationGracePeriodSeconds }}
      securityContext: {{- toYaml .Values.podSecurityContext | nindent 8 }}
      {{- with .Values.imagePullSecrets }}
      imagePullSecrets: {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- with .Values.priorityClassName }}
      priorityClassName: {{ . }}
      {{- end }}
      {{- with .Values.nodeSelector }}
      nodeSelector: {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- with .Values.tolerations }}
      tolerations: {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- with .Values.topologySpreadConstraints }}
      topologySpreadConstraints: {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- if eq .Values.podAntiAffinity "hard" }}
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels: {{- include "quicraft.selector" . | nindent 18 }}
      {{- else if eq .Values.podAntiAffinity "soft" }}
      affinity:
        podAntiAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm:
                topologyKey: kubernetes.io/hostname
                labelSelector:
                  matchLabels: {{- include "quicraft.selector" . | nindent 20 }}
      {{- end }}
      containers:
        - name: quicraft
          {{- /* A number in a values file is a float, which only toJson prints without an exponent. */}}
          image: "{{ .Values.image.repository }}:{{ .Values.image.tag | default .Chart.AppVersion | toJson | trimAll `"` }}"
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          {{- if .Values.restore.source }}
          args:
            - node
            - --new
            - {{ printf "--restore=%s" .Values.restore.source | quote }}
            {{- with .Values.restore.at }}
            - {{ printf "--at=%s" . | quote }}
            {{- end }}
            {{- with .Values.restore.revision }}
            - {{ printf "--revision=%s" . | quote }}
            {{- end }}
            {{- range .Values.restore.extraArgs }}
            - {{ . | quote }}
            {{- end }}
          {{- else }}
          args: [node, --init-or-join]
          {{- end }}
          {{- with .Values.backup.existingSecret }}
          envFrom:
            - secretRef: { name: {{ . }} }
          {{- end }}
          env:
            - name: QUICRAFT_CONFIG
              value: /etc/quicraft/node.toml
            - name: QUICRAFT_NAME
              valueFrom: { fieldRef: { fieldPath: metadata.name } }
            {{- if .Values.etcd.enabled }}
            # The address advertised to etcd clients in the member list.
            - name: QUICRAFT_ETCD_ADVERTISE
              value: "$(QUICRAFT_NAME).{{ $name }}-nodes.{{ .Release.Namespace }}.svc:{{ .Values.etcd.port }}"
            {{- end }}
            {{- with .Values.extraEnv }}{{ toYaml . | nindent 12 }}{{ end }}
          ports:
            - { name: clients, containerPort: 7001, protocol: UDP }
            - { name: clients-tcp, containerPort: 7001, protocol: TCP }
            - { name: peers, containerPort: 7101, protocol: UDP }
            - { name: peers-tcp, containerPort: 7101, protocol: TCP }
            - { name: http, containerPort: 7201, protocol: TCP }
            {{- if .Values.etcd.enabled }}
            - { name: etcd, containerPort: {{ .Values.etcd.port }}, protocol: TCP }
            {{- end }}
          # /livez still succeeds without a leader or with a full disk, because a restart fixes
          # neither.
          startupProbe:
            httpGet: { path: /livez, port: http }
            periodSeconds: 5
            {{- /* The HTTP port opens only after a restore, which may take hours. */}}
            failureThreshold: {{ if .Values.restore.source }}17280{{ else }}60{{ end }}
          livenessProbe:
            httpGet: { path: /livez, port: http }
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 6
          readinessProbe:
            httpGet: { path: /readyz, port: http }
            periodSeconds: 5
            timeoutSeconds: 5
            failureThreshold: 2
          {{- $resources := deepCopy (.Values.resources | default dict) }}
          {{- $memory := dig "limits" "memory" (dig "requests" "memory" .Values.memory $resources) $resources }}
          {{- if $memory }}
          {{- $resources = merge $resources (dict "requests" (dict "memory" $memory) "limits" (dict "memory" $memory)) }}
          {{- end }}
          resources: {{- toYaml $resources | nindent 12 }}
          securityContext: {{- toYaml .Values.securityContext | nindent 12 }}
          volumeMounts:
            - { name: data, mountPath: /var/lib/quicraft }
            - { name: tmp, mountPath: /tmp }
            - { name: config, mountPath: /etc/quicraft/node.toml, subPath: node.toml, readOnly: true }
            - { name: certs, mountPath: /etc/quicraft/certs, readOnly: true }
            {{- if .Values.backup.existingClaim }}
            - { name: backups, mountPath: /backups }
            {{- $target := clean .Values.backup.target }}
            {{- if and .Values.backup.createDirectory (hasPrefix "/backups/" $target) }}
            # The kubelet creates a missing subPath. Quicraft never creates a target directory.
            - { name: backups, mountPath: {{ quote $target }}, subPath: {{ trimPrefix "/backups/" $target | quote }} }
            {{- end }}
            {{- end }}
      volumes:
        - { name: tmp, emptyDir: {} }
        {{- with .Values.backup.existingClaim }}
        - name: backups
          persistentVolumeClaim: { claimName: {{ . }} }
        {{- end }}
        - name: config
          configMap: { name: {{ $name }} }
        - name: certs
          {{- if .Values.existingSecret }}
          secret:
            secretName: {{ .Values.existingSecret }}
            defaultMode: 0440
          {{- else }}
          projected:
            defaultMode: 0440
            sources:
              {{- range $i := until (int .Values.replicaCount) }}
              - secret:
                  name: {{ $name }}-{{ $i }}-tls
                  items:
                    {{- if eq $i 0 }}
                    - { key: ca.crt, path: ca.crt }
                    {{- end }}
                    - { key: tls.crt, path: {{ $name }}-{{ $i }}.crt }
                    - { key: tls.key, path: {{ $name }}-{{ $i }}.key }
              {{- end }}
          {{- end }}
  volumeClaimTemplates:
    - metadata:
        name: data
        {{- with .Values.persistence.annotations }}
        annotations: {{- toYaml . | nindent 10 }}
        {{- end }}
      spec:
        accessModes: [ReadWriteOnce]
        {{- with .Values.persistence.storageClass }}
        storageClassName: {{ . | quote }}
        {{- end }}
        resources:
          requests:
            {{- /* volumeClaimTemplates is immutable, so keep the existing size on upgrades. */}}
            {{- $claim := dict }}
            {{- if $old }}{{ $claim = index $old.spec.volumeClaimTemplates 0 }}{{ end }}
            storage: {{ dig "spec" "resources" "requests" "storage" .Values.persistence.size $claim }}
