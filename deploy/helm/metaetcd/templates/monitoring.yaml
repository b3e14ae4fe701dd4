{{- include "metaetcd.fillEmptySections" . -}}
{{- $name := include "metaetcd.name" . }}
{{- $labels := merge (include "metaetcd.labels" (list . "monitoring") | fromYaml) .Values.monitoring.labels }}
{{- if .Values.monitoring.monitors }}
{{- /* The alerts compare the targets of one job, so each kind of process has its own. */}}
{{- $job := printf "%s/%s" .Release.Namespace $name }}
{{- range $component, $suffix := dict "serve" "" "backup" "-backup" "etcd" "-nodes" }}
---
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  name: {{ $name }}-{{ $component }}
  labels: {{ toJson $labels }}
spec:
  selector:
    matchLabels: {{- include "metaetcd.labels" (list $ $component) | nindent 6 }}
  podMetricsEndpoints:
    - port: metrics
      relabelings:
        - {targetLabel: job, replacement: {{ $job }}{{ $suffix }}}
    {{- if eq $component "etcd" }}
    # A node passes on the metrics of its etcd server.
    - port: metrics
      relabelings:
        - {targetLabel: job, replacement: {{ $job }}-servers}
        - {targetLabel: __metrics_path__, sourceLabels: [__meta_kubernetes_pod_label_metaetcd_cluster], replacement: /metrics/$1}
    {{- end }}
{{- end }}
{{- end }}
{{- if .Values.monitoring.alerts }}
---
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  name: {{ $name }}
  labels: {{ toJson $labels }}
spec: {{- .Files.Get "files/alerts.yaml" | nindent 2 }}
{{- end }}
{{- if .Values.monitoring.dashboard }}
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ $name }}-dashboard
  labels: {{ merge (dict "grafana_dashboard" "1") $labels | toJson }}
data:
  metaetcd.json: {{ .Files.Get "files/dashboard.json" | toJson }}
{{- end }}
