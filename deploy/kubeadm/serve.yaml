# Serves etcd's API on loopback, for kubeadm and for this host's API server.
apiVersion: v1
kind: Pod
metadata:
  name: metaetcd-serve
  namespace: kube-system
  labels: {component: metaetcd-serve, tier: control-plane}
spec:
  hostNetwork: true
  priorityClassName: system-node-critical
  priority: 2000001000
  securityContext:
    runAsUser: 0 # only root can read the keys
    seccompProfile: {type: RuntimeDefault}
  containers:
    - name: metaetcd
      image: localhost/metaetcd:latest
      imagePullPolicy: IfNotPresent
      command: [metaetcd, serve, --config=/etc/metaetcd/metaetcd.yaml]
      resources: {requests: {cpu: 100m, memory: 100Mi}}
      # /livez passes while the server waits for its clusters. Neither probe fails with a member.
      livenessProbe:
        httpGet: {host: 127.0.0.1, port: 23792, path: /livez}
        timeoutSeconds: 15
        failureThreshold: 8
      readinessProbe:
        httpGet: {host: 127.0.0.1, port: 23792, path: /readyz}
        timeoutSeconds: 15
      volumeMounts:
        - {name: config, mountPath: /etc/metaetcd/metaetcd.yaml, readOnly: true}
        - {name: pki, mountPath: /etc/metaetcd/pki/metaetcd, readOnly: true}
  volumes:
    - {name: config, hostPath: {type: File, path: /etc/metaetcd/metaetcd.yaml}}
    - {name: pki, hostPath: {type: Directory, path: /etc/metaetcd/pki/metaetcd}}
