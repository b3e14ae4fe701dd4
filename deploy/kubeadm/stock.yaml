# Patches the stock API server. Its checks of etcd fail with the coordinator or
# with one member, which neither a restart nor another server would cure.
spec:
  containers:
    - name: kube-apiserver
      startupProbe: {httpGet: {path: "/livez?exclude=etcd"}}
      livenessProbe: {httpGet: {path: "/livez?exclude=etcd"}}
      readinessProbe: {httpGet: {path: "/readyz?exclude=etcd&exclude=etcd-readiness"}}
