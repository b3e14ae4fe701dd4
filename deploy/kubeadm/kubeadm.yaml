# For `kubeadm init --config`. Add your own settings, such as the pods' subnet.
apiVersion: kubeadm.k8s.io/v1beta4
kind: InitConfiguration
localAPIEndpoint: {advertiseAddress: @SELF@}
patches: {directory: /etc/metaetcd/@PATCH@}
---
# kubeadm stores this part in the cluster, and writes the API server's manifest
# from it at every join and upgrade. It does not store the patches.
apiVersion: kubeadm.k8s.io/v1beta4
kind: ClusterConfiguration
kubernetesVersion: @VERSION@
controlPlaneEndpoint: @ENDPOINT@
etcd:
  external:
    endpoints: [https://127.0.0.1:23790] # `metaetcd serve` on each host
    caFile: /etc/metaetcd/pki/users-ca.crt
    certFile: /etc/metaetcd/pki/user.pem
    keyFile: /etc/metaetcd/pki/user.pem
