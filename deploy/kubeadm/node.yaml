# This host's server of each etcd cluster, and `metaetcd serve` on loopback for
# kubeadm and the API server. start.sh installs it.
apiVersion: v1
kind: Pod
metadata:
  name: metaetcd
  namespace: kube-system
  labels: {component: metaetcd, tier: control-plane}
spec:
  hostNetwork: true
  priorityClassName: system-node-critical
  priority: 2000001000
  terminationGracePeriodSeconds: 45
  securityContext:
    runAsUser: 0 # only root can read the keys
    seccompProfile: {type: RuntimeDefault}
  containers:
    - name: node
      image: @IMAGE@
      imagePullPolicy: IfNotPresent
      args:
        - node
        - --config=/etc/metaetcd/metaetcd.yaml
        - --host=@SELF@
        - --data-dir=/var/lib/metaetcd
        - --listen-metrics-urls=http://@SELF@:23793
        - --serve=@SERVE@
      resources: {requests: {cpu: 500m, memory: 1Gi}}
      # This fails neither without a quorum nor with an alarm, which a restart would not cure.
      livenessProbe:
        httpGet: {host: @SELF@, port: 23793, path: /livez}
        timeoutSeconds: 15
        failureThreshold: 8
      readinessProbe:
        httpGet: {host: @SELF@, port: 23793, path: /readyz}
        timeoutSeconds: 15
      volumeMounts:
        - {name: config, mountPath: /etc/metaetcd, readOnly: true}
        # A member's disk may be mounted while the pod runs. The coordinator's
        # tmpfs is a mount of the host too, so that it outlives the pod.
        - {name: data, mountPath: /var/lib/metaetcd, mountPropagation: HostToContainer}
  volumes:
    - {name: config, hostPath: {type: Directory, path: /etc/metaetcd}}
    - {name: data, hostPath: {type: Directory, path: /var/lib/metaetcd}}
