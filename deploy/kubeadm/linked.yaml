# Replaces the stock API server by the linked one. kubeadm's --etcd-servers names
# the `metaetcd serve` of the same file, so the linked server ignores it.
spec:
  containers:
    - name: kube-apiserver
      image: localhost/metaetcd-kube-apiserver:v1.37.2
      args: [--metaetcd-config=/etc/metaetcd/metaetcd.yaml]
      readinessProbe: {httpGet: {path: "/readyz?exclude=etcd-readiness"}}
      volumeMounts:
        - {name: metaetcd-config, mountPath: /etc/metaetcd/metaetcd.yaml, readOnly: true}
        - {name: metaetcd-pki, mountPath: /etc/metaetcd/pki/metaetcd/clusters, readOnly: true}
  volumes:
    - {name: metaetcd-config, hostPath: {type: File, path: /etc/metaetcd/metaetcd.yaml}}
    - {name: metaetcd-pki, hostPath: {type: Directory, path: /etc/metaetcd/pki/metaetcd/clusters}}
