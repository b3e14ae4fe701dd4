{{- include "metaetcd.fillEmptySections" . -}}
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ include "metaetcd.name" . }}
  labels: {{- include "metaetcd.labels" (list . "config") | nindent 4 }}
  annotations:
    # The volumes outlast the release, and a new one needs their layout.
    helm.sh/resource-policy: keep
data:
  founded.json: {{ include "metaetcd.founded" . | quote }}
  metaetcd.yaml: | {{- include "metaetcd.file" (list . (include "metaetcd.founded" .)) | nindent 4 }}
  next.yaml: | {{- include "metaetcd.file" (list . (include "metaetcd.wanted" .)) | nindent 4 }}
