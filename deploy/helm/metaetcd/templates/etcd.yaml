{{- include "metaetcd.fillEmptySections" . -}}
{{- if not .Values.coordinator.endpoints }}
{{- $name := include "metaetcd.name" . }}
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}-etcd
  labels: {{- include "metaetcd.labels" (list . "etcd") | nindent 4 }}
spec:
  clusterIP: None
  # A server is ready only with a quorum, for which it must find the others.
  publishNotReadyAddresses: true
  selector: {{- include "metaetcd.labels" (list . "etcd") | nindent 4 }}
  ports:
    - {name: client, port: 2379}
    - {name: peer, port: 2380}
{{- range $cluster := (include "metaetcd.clusters" . | fromJson).all }}
{{- $labels := printf "%s\nmetaetcd/cluster: %q" (include "metaetcd.labels" (list $ "etcd")) .name }}
{{- $isCoordinator := eq .name "coordinator" }}
{{- $inMemory := and $isCoordinator (not .volume) }}
{{- include "metaetcd.checkCluster" (list $ .) }}
{{- /* Servers restart only for changes of their own. The coordinator's must also find the members. */}}
{{- $limits := include "metaetcd.limits" $ | fromJson }}
{{- $reads := ternary (include "metaetcd.founded" $) (ternary "" $limits (empty $limits)) $isCoordinator }}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $name }}-{{ .name }}
  labels: {{- $labels | nindent 4 }}
spec:
  replicas: {{ .servers }}
  serviceName: {{ $name }}-etcd
  # The first server is ready only once the others run.
  podManagementPolicy: Parallel
  minReadySeconds: 5
  persistentVolumeClaimRetentionPolicy: {whenDeleted: Retain, whenScaled: Retain}
  selector:
    matchLabels: {{- $labels | nindent 6 }}
  template:
    metadata:
      labels: {{- $labels | nindent 8 }}
      annotations:
        checksum/config: {{ list .endpoints .flags $reads | toJson | sha256sum }}
    spec:
      {{- include "metaetcd.pod" (list $ .) | nindent 6 }}
      terminationGracePeriodSeconds: 45
      affinity:
        podAntiAffinity:
          {{- $apart := dict "topologyKey" "kubernetes.io/hostname" "labelSelector" (dict "matchLabels" (fromYaml $labels)) }}
          {{- if eq .spread "required" }}
          requiredDuringSchedulingIgnoredDuringExecution: [{{ toJson $apart }}]
          {{- else }}
          preferredDuringSchedulingIgnoredDuringExecution: [{weight: 100, podAffinityTerm: {{ toJson $apart }}}]
          {{- end }}
      topologySpreadConstraints:
        - topologyKey: topology.kubernetes.io/zone
          maxSkew: 1
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels: {{- $labels | nindent 14 }}
      containers:
        - name: node
          {{- include "metaetcd.container" (list $ "" .) | nindent 10 }}
          args:
            - node
            - --config=/etc/metaetcd/metaetcd.yaml
            - --host=$(POD).{{ include "metaetcd.etcdDomain" $ }}
            - --data-dir=/var/lib/metaetcd
            - --listen-metrics-urls=http://:2381
          env:
            - {name: POD, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
          ports:
            - {name: client, containerPort: 2379}
            - {name: peer, containerPort: 2380}
            - {name: metrics, containerPort: 2381}
          {{- include "metaetcd.probes" . | nindent 10 }}
          volumeMounts:
            {{- include "metaetcd.mounts" $ | nindent 12 }}
            - {name: data, mountPath: /var/lib/metaetcd}
            - {name: tmp, mountPath: /tmp}
      volumes:
        {{- include "metaetcd.volumes" $ | nindent 8 }}
        - {name: tmp, emptyDir: {}}
  {{- if $inMemory }}
        - {name: data, emptyDir: {medium: Memory}}
  {{- else }}
  volumeClaimTemplates:
    - metadata: {name: data}
      spec: {{- include "metaetcd.claim" .storage | nindent 8 }}
  {{- end }}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ $name }}-{{ .name }}
  labels: {{- $labels | nindent 4 }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {{- $labels | nindent 6 }}
{{- end }}
{{- end }}
