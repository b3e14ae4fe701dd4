# Patches the stock API server. Its checks of etcd fail with the coordinator or
# with one member, which neither a restart nor another server would cure.
spec:
  containers:
    - name: kube-apiserver
      # Kubernetes 1.38 and later need the next line, or one member's outage fails
      # requests for objects on the others. Earlier versions do not start with it.
      # args: [--feature-gates=ConsistentGetFromCache=false]
      startupProbe: {httpGet: {path: "/livez?exclude=etcd"}}
      livenessProbe: {httpGet: {path: "/livez?exclude=etcd"}}
      readinessProbe: {httpGet: {path: "/readyz?exclude=etcd&exclude=etcd-readiness"}}
