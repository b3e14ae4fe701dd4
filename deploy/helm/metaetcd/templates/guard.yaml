{{- include "metaetcd.fillEmptySections" . -}}
{{- /*
`helm rollback` and Argo CD apply objects without the chart's checks, but they
run hooks first. This one does nothing but start. The scheduler refuses it a
host while a server runs that these values lack, and so it fails the change.
Values that import lack `serve` too.
*/}}
{{- $name := include "metaetcd.name" . }}
{{- $surplus := list }}
{{- if not .Values.coordinator.endpoints }}
  {{- range $cluster := (include "metaetcd.clusters" . | fromJson).all }}
    {{- /* The schema allows five servers. */}}
    {{- range untilStep (int $cluster.servers) 5 1 }}
      {{- $surplus = append $surplus (printf "%s-%s-%d" $name $cluster.name .) }}
    {{- end }}
  {{- end }}
{{- end }}
{{- $importing := include "metaetcd.importing" . }}
{{- if or $surplus $importing }}
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ $name }}-no-fewer-servers
  labels: {{- include "metaetcd.labels" (list . "guard") | nindent 4 }}
  annotations:
    helm.sh/hook: pre-upgrade,pre-rollback
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
spec:
  activeDeadlineSeconds: 240
  ttlSecondsAfterFinished: 3600
  template:
    metadata:
      labels: {{- include "metaetcd.labels" (list . "guard") | nindent 8 }}
    spec:
      {{- /* It has no priority class: with a higher priority than those servers, it would evict them. */}}
      {{- include "metaetcd.pod" (list . (omit .Values.serve "priorityClassName")) | nindent 6 }}
      restartPolicy: Never
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            {{- /* All hosts have the same kubernetes.io/os, so one such pod rules them all out. */}}
            {{- with $surplus }}
            - topologyKey: kubernetes.io/os
              labelSelector:
                matchExpressions:
                  - {key: statefulset.kubernetes.io/pod-name, operator: In, values: {{ toJson . }}}
            {{- end }}
            {{- if $importing }}
            - topologyKey: kubernetes.io/os
              labelSelector:
                matchLabels: {{- include "metaetcd.labels" (list . "serve") | nindent 18 }}
            {{- end }}
      containers:
        - name: guard
          {{- include "metaetcd.container" (list . "256Mi" .Values.serve) | nindent 10 }}
          args: [version]
{{- end }}
