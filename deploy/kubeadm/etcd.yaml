# This host's server of the etcd cluster @CLUSTER@.
apiVersion: v1
kind: Pod
metadata:
  name: metaetcd-@CLUSTER@
  namespace: kube-system
  labels: {component: metaetcd-@CLUSTER@, tier: control-plane}
spec:
  hostNetwork: true
  priorityClassName: system-node-critical
  priority: 2000001000
  securityContext: {seccompProfile: {type: RuntimeDefault}}
  containers:
    - name: etcd
      image: gcr.io/etcd-development/etcd:v3.7.3
      command:
        - etcd
        - --name=@SELF@
        - --data-dir=/data
        - --initial-cluster-token=@CLUSTER@
        - --initial-cluster=@HOST1@=https://@HOST1@:@PORTS@1,@HOST2@=https://@HOST2@:@PORTS@1,@HOST3@=https://@HOST3@:@PORTS@1
        - --listen-client-urls=https://@SELF@:@PORTS@0
        - --advertise-client-urls=https://@SELF@:@PORTS@0
        - --listen-peer-urls=https://@SELF@:@PORTS@1
        - --initial-advertise-peer-urls=https://@SELF@:@PORTS@1
        - --listen-metrics-urls=http://127.0.0.1:@PORTS@2
        - --client-cert-auth
        - --trusted-ca-file=/pki/ca.crt
        - --cert-file=/pki/tls.crt
        - --key-file=/pki/tls.key
        - --peer-client-cert-auth
        - --peer-trusted-ca-file=/pki/ca.crt
        - --peer-cert-file=/pki/tls.crt
        - --peer-key-file=/pki/tls.key
        - --enable-grpc-gateway=false
        - --max-request-bytes=2097152 # above the 1.5 MiB that users may write, for headers and guards
      resources: {requests: {cpu: 100m, memory: 100Mi}}
      # Neither probe fails without a quorum or with an alarm, which a restart would not cure.
      startupProbe:
        httpGet: {host: 127.0.0.1, port: @PORTS@2, path: /livez}
        timeoutSeconds: 15
        failureThreshold: 60
      livenessProbe:
        httpGet: {host: 127.0.0.1, port: @PORTS@2, path: /livez}
        timeoutSeconds: 15
        failureThreshold: 8
      readinessProbe:
        httpGet: {host: 127.0.0.1, port: @PORTS@2, path: /readyz}
        timeoutSeconds: 15
      volumeMounts:
        - {name: data, mountPath: /data}
        - {name: pki, mountPath: /pki, readOnly: true}
  volumes:
    # The directory must exist, so that no empty server starts while its disk is not mounted.
    - {name: data, hostPath: {type: Directory, path: /var/lib/metaetcd/@CLUSTER@/data}}
    - {name: pki, hostPath: {type: Directory, path: /etc/metaetcd/pki/@SELF@}}
