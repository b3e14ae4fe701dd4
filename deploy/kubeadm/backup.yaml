# The continuous backup, on one host. start.sh --backup installs it.
apiVersion: v1
kind: Pod
metadata:
  name: metaetcd-backup
  namespace: kube-system
  labels: {component: metaetcd-backup, tier: control-plane}
spec:
  hostNetwork: true
  securityContext:
    runAsUser: 0 # only root can read the keys
    seccompProfile: {type: RuntimeDefault}
  containers:
    - name: backup
      image: @IMAGE@
      imagePullPolicy: IfNotPresent
      args:
        - backup
        - run
        - --config=/etc/metaetcd/metaetcd.yaml
        - --to=@TO@
        - --listen-metrics-urls=http://@SELF@:23794
      env:
        - {name: AWS_SHARED_CREDENTIALS_FILE, value: /etc/metaetcd/aws/credentials}
        - {name: AWS_CONFIG_FILE, value: /etc/metaetcd/aws/config}
      resources: {requests: {cpu: 100m, memory: 512Mi}}
      volumeMounts:
        - {name: config, mountPath: /etc/metaetcd, readOnly: true}
        - {name: backup, mountPath: @DIRECTORY@}
  volumes:
    - {name: config, hostPath: {type: Directory, path: /etc/metaetcd}}
    - {name: backup, hostPath: {type: Directory, path: @DIRECTORY@}}
