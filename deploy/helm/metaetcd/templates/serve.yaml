{{- include "metaetcd.fillEmptySections" . -}}
{{- $name := include "metaetcd.name" . }}
{{- $labels := include "metaetcd.labels" (list . "serve") }}
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}
  labels: {{- $labels | nindent 4 }}
  annotations: {{ toJson .Values.serve.service.annotations }}
spec:
  type: {{ .Values.serve.service.type }}
  selector: {{- $labels | nindent 4 }}
  ports:
    - {name: client, port: 2379}
{{- if not (include "metaetcd.importing" .) }}
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ $name }}-serve
  labels: {{- $labels | nindent 4 }}
spec:
  replicas: {{ .Values.serve.replicas }}
  strategy:
    rollingUpdate: {maxUnavailable: 0, maxSurge: 1}
  selector:
    matchLabels: {{- $labels | nindent 6 }}
  template:
    metadata:
      labels: {{- $labels | nindent 8 }}
      annotations:
        checksum/config: {{ include "metaetcd.checksum" . }}
    spec:
      {{- include "metaetcd.pod" (list . .Values.serve) | nindent 6 }}
      topologySpreadConstraints:
        - topologyKey: kubernetes.io/hostname
          maxSkew: 1
          whenUnsatisfiable: ScheduleAnyway
          matchLabelKeys: [pod-template-hash]
          labelSelector:
            matchLabels: {{- $labels | nindent 14 }}
      containers:
        - name: serve
          {{- include "metaetcd.container" (list . "1Gi" .Values.serve) | nindent 10 }}
          args:
            - serve
            - --listen-client-urls=https://0.0.0.0:2379
            - --listen-metrics-urls=http://0.0.0.0:2381
            - --client-cert-auth
            - --trusted-ca-file=/pki/serve/ca.crt
            - --cert-file=/pki/serve/tls.crt
            - --key-file=/pki/serve/tls.key
            {{- $defaults := dict "advertise-client-urls" (printf "https://%s:2379" (include "metaetcd.serveHost" .)) }}
            {{- include "metaetcd.flags" (mergeOverwrite $defaults .Values.serve.flags) | indent 12 }}
          env:
            # Also for the commands that an operator runs in this pod.
            - {name: METAETCD_CONFIG, value: /etc/metaetcd/metaetcd.yaml}
          ports:
            - {name: client, containerPort: 2379}
            - {name: metrics, containerPort: 2381}
          {{- include "metaetcd.probes" . | nindent 10 }}
          volumeMounts:
            {{- include "metaetcd.mounts" . | nindent 12 }}
            - {name: serve, mountPath: /pki/serve, readOnly: true}
            - {name: tmp, mountPath: /tmp}
      volumes:
        {{- include "metaetcd.volumes" . | nindent 8 }}
        - {name: serve, secret: {secretName: {{ include "metaetcd.secret" (list . "serve") | quote }}, defaultMode: 288}}
        {{- include "metaetcd.tempVolume" . | nindent 8 }}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ $name }}-serve
  labels: {{- $labels | nindent 4 }}
spec:
  maxUnavailable: 1
  unhealthyPodEvictionPolicy: AlwaysAllow
  selector:
    matchLabels: {{- $labels | nindent 6 }}
{{- end }}
