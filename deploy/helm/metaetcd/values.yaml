image:
  repository: localhost/metaetcd
  tag: "" # default: the chart's appVersion
  pullPolicy: IfNotPresent
  pullSecrets: []

clusterDomain: cluster.local

# Each member may have the keys of `etcd` below, which override those. With
# `endpoints` here and for the coordinator, the chart runs no etcd and uses yours.
# `spare: true` keeps a member out of a new meta cluster until `member add`.
members:
  - name: ash
  - name: birch
  - name: cedar

# The layout at the first install: see docs/operations/placement.md. Later
# changes take effect when you run the command that `helm upgrade` prints.
placement: []
segments: 0

# Further keys of the configuration file: see docs/operations/configure.md.
config:
  auto-compaction-retention: 1h

# The servers of each etcd cluster.
etcd:
  servers: 3
  # A cluster's servers must be on different hosts, or with `preferred` need not.
  spread: required
  storage:
    size: 20Gi # the quota of 8 GiB, and a copy while it is defragmented
    className: "" # default: the cluster's
  flags: {}
  resources:
    requests: {cpu: 100m, memory: 256Mi}
  nodeSelector: {}
  tolerations: []
  priorityClassName: ""

# It takes the keys of `etcd` too.
coordinator:
  # Its data is in memory, or with `true` on a volume, which survives a pod but
  # makes writes slower. Choose before you install: see docs/helm.md.
  volume: false
  storage:
    size: 2Gi
  resources:
    requests: {cpu: 100m, memory: 640Mi}

serve:
  replicas: 2
  flags: {}
  service:
    type: ClusterIP
    annotations: {}
  resources:
    requests: {cpu: 100m, memory: 256Mi}
  nodeSelector: {}
  tolerations: []
  priorityClassName: ""

certificates:
  # chart: it creates them once, for ten years. cert-manager: that issues and
  # renews them. secrets: you name three, each with ca.crt, tls.crt and tls.key.
  source: chart
  # Further host names of `serve`.
  hosts: []
  # Your own Secrets, for any source. `clusters` is for the etcd servers and
  # their clients, `serve` for that server, and `user` for `helm test`.
  secrets: {clusters: "", serve: "", user: ""}

backup:
  enabled: false
  # s3://BUCKET/PREFIX, or empty for a volume.
  to: ""
  storage:
    size: 100Gi
    className: ""
  # A Secret with AWS_ variables, or a service account with a cloud identity.
  envSecret: ""
  serviceAccountName: ""
  flags: {}
  resources:
    requests: {cpu: 100m, memory: 256Mi}
  nodeSelector: {}
  tolerations: []
  priorityClassName: ""

monitoring:
  # PodMonitors and a PrometheusRule, for the Prometheus operator.
  monitors: false
  alerts: false
  # A ConfigMap for the sidecar of Grafana's chart.
  dashboard: false
  labels: {}
