{{- include "metaetcd.fillEmptySections" . -}}
{{- if and .Values.backup.enabled (not (include "metaetcd.importing" .)) }}
{{- $backup := .Values.backup }}
{{- $onVolume := not (hasPrefix "s3://" $backup.to) }}
{{- $name := printf "%s-backup" (include "metaetcd.name" .) }}
{{- $labels := include "metaetcd.labels" (list . "backup") }}
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ $name }}
  labels: {{- $labels | nindent 4 }}
spec:
  replicas: 1
  strategy: {type: Recreate}
  selector:
    matchLabels: {{- $labels | nindent 6 }}
  template:
    metadata:
      labels: {{- $labels | nindent 8 }}
      annotations:
        checksum/config: {{ include "metaetcd.checksum" . }}
    spec:
      {{- include "metaetcd.pod" (list . $backup) | nindent 6 }}
      containers:
        - name: backup
          {{- include "metaetcd.container" (list . "512Mi" $backup) | nindent 10 }}
          args:
            - backup
            - run
            - {{ printf "--to=%s" ($backup.to | default "/backup/metaetcd") | quote }}
            - --listen-metrics-urls=http://0.0.0.0:2381
            {{- include "metaetcd.flags" $backup.flags | indent 12 }}
          {{- include "metaetcd.environment" $backup | nindent 10 }}
          ports:
            - {name: metrics, containerPort: 2381}
          volumeMounts:
            {{- include "metaetcd.mounts" . | nindent 12 }}
            - {name: tmp, mountPath: /tmp}
            {{- if $backup.caSecret }}
            - {name: s3, mountPath: /pki/s3, readOnly: true}
            {{- end }}
            {{- if $onVolume }}
            - {name: backup, mountPath: /backup}
            {{- end }}
      volumes:
        {{- include "metaetcd.volumes" . | nindent 8 }}
        {{- include "metaetcd.tempVolume" . | nindent 8 }}
        {{- with $backup.caSecret }}
        - {name: s3, secret: {secretName: {{ quote . }}, items: [{key: ca.crt, path: ca.crt}]}}
        {{- end }}
{{- if $onVolume }}
        - {name: backup, persistentVolumeClaim: {claimName: {{ $name }}}}
{{- include "metaetcd.checkBackupClaim" . }}
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: {{ $name }}
  labels: {{- $labels | nindent 4 }}
  annotations: {helm.sh/resource-policy: keep}
spec: {{- include "metaetcd.claim" $backup.storage | nindent 2 }}
{{- end }}
{{- end }}
