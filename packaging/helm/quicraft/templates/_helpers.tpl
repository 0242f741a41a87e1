{{/* Pod names are used as node names, which are limited to 32 characters. */}}
{{- define "quicraft.fullname" -}}
{{- $name := default .Chart.Name .Values.nameOverride -}}
{{- if .Values.fullnameOverride -}}
{{- .Values.fullnameOverride | trunc 30 | trimSuffix "-" -}}
{{- else if contains $name .Release.Name -}}
{{- .Release.Name | trunc 30 | trimSuffix "-" -}}
{{- else -}}
{{- printf "%s-%s" .Release.Name $name | trunc 30 | trimSuffix "-" -}}
{{- end -}}
{{- end -}}

{{- define "quicraft.selector" -}}
app.kubernetes.io/name: {{ default .Chart.Name .Values.nameOverride }}
app.kubernetes.io/instance: {{ .Release.Name }}
{{- end -}}

{{- define "quicraft.labels" -}}
{{ include "quicraft.selector" . }}
app.kubernetes.io/version: {{ .Chart.AppVersion | quote }}
app.kubernetes.io/managed-by: {{ .Release.Service }}
helm.sh/chart: {{ printf "%s-%s" .Chart.Name .Chart.Version | replace "+" "_" }}
{{- end -}}

{{/* The DNS name of a pod. Argument: (list . ORDINAL). */}}
{{- define "quicraft.host" -}}
{{- $top := index . 0 -}}
{{- $name := include "quicraft.fullname" $top -}}
{{- printf "%s-%d.%s-nodes.%s.svc" $name (index . 1) $name $top.Release.Namespace -}}
{{- end -}}

{{/* The cluster name used in certificates. */}}
{{- define "quicraft.cluster" -}}
{{- $name := include "quicraft.fullname" . -}}
{{- $derived := printf "%s-%s" $name (printf "%s/%s" .Release.Namespace $name | sha256sum | trunc 8) -}}
{{- default $derived .Values.certManager.cluster -}}
{{- end -}}
