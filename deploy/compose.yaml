# A meta cluster on one machine: a coordinator in memory, three members, and metaetcd in front of them.
#
#   metaetcd certificates --config compose-hosts.yaml
#   docker compose up --detach
#   etcdctl --endpoints https://localhost:2379 --cacert pki/user/ca.crt --cert pki/user/tls.crt --key pki/user/tls.key put /greeting hello
#
# Only metaetcd can reach the etcd clusters: they are on an internal network and
# require its client certificate. metaetcd accepts clients whose certificate is
# signed by the users' CA.
name: metaetcd

x-etcd: &etcd
  image: gcr.io/etcd-development/etcd:v3.7.5
  command: [etcd]
  restart: always
  networks: [clusters]
  security_opt: ["no-new-privileges:true"]

x-environment: &environment
  ETCD_DATA_DIR: /data
  ETCD_LISTEN_CLIENT_URLS: https://0.0.0.0:2379
  # Moves HTTP off the client port, where it slows gRPC. Probes and scrapes use 2381.
  ETCD_LISTEN_CLIENT_HTTP_URLS: https://127.0.0.1:0
  ETCD_LISTEN_METRICS_URLS: http://0.0.0.0:2381
  ETCD_LISTEN_PEER_URLS: https://127.0.0.1:2380 # unused: each cluster is a single server
  ETCD_INITIAL_ADVERTISE_PEER_URLS: http://127.0.0.1:2380 # only determines the cluster's ID
  ETCD_PEER_CLIENT_CERT_AUTH: "true"
  ETCD_PEER_TRUSTED_CA_FILE: /pki/ca.crt
  ETCD_PEER_CERT_FILE: /pki/tls.crt
  ETCD_PEER_KEY_FILE: /pki/tls.key
  ETCD_CLIENT_CERT_AUTH: "true"
  ETCD_TRUSTED_CA_FILE: /pki/ca.crt
  ETCD_CERT_FILE: /pki/tls.crt
  ETCD_KEY_FILE: /pki/tls.key
  ETCD_ENABLE_GRPC_GATEWAY: "false"

x-member-environment: &member-environment
  <<: *environment
  ETCD_MAX_REQUEST_BYTES: "2097152" # above the 1.5 MiB that users may write, for headers and guards

services:
  coordinator:
    <<: *etcd
    environment:
      <<: *environment
      ETCD_NAME: coordinator
      ETCD_INITIAL_CLUSTER: coordinator=http://127.0.0.1:2380
      ETCD_INITIAL_CLUSTER_TOKEN: coordinator
      ETCD_ADVERTISE_CLIENT_URLS: https://coordinator:2379
    tmpfs: ["/data:size=1g"]
    volumes: ["./pki/metaetcd/clusters:/pki:ro"]

  ash:
    <<: *etcd
    environment:
      <<: *member-environment
      ETCD_NAME: ash
      ETCD_INITIAL_CLUSTER: ash=http://127.0.0.1:2380
      ETCD_INITIAL_CLUSTER_TOKEN: ash
      ETCD_ADVERTISE_CLIENT_URLS: https://ash:2379
    volumes: ["ash:/data", "./pki/metaetcd/clusters:/pki:ro"]

  birch:
    <<: *etcd
    environment:
      <<: *member-environment
      ETCD_NAME: birch
      ETCD_INITIAL_CLUSTER: birch=http://127.0.0.1:2380
      ETCD_INITIAL_CLUSTER_TOKEN: birch
      ETCD_ADVERTISE_CLIENT_URLS: https://birch:2379
    volumes: ["birch:/data", "./pki/metaetcd/clusters:/pki:ro"]

  cedar:
    <<: *etcd
    environment:
      <<: *member-environment
      ETCD_NAME: cedar
      ETCD_INITIAL_CLUSTER: cedar=http://127.0.0.1:2380
      ETCD_INITIAL_CLUSTER_TOKEN: cedar
      ETCD_ADVERTISE_CLIENT_URLS: https://cedar:2379
    volumes: ["cedar:/data", "./pki/metaetcd/clusters:/pki:ro"]

  metaetcd: # stateless, so you can run several
    build: ..
    user: "0" # the keys are readable only by you
    command:
      - serve
      - --coordinator=https://coordinator:2379
      - --member=ash=https://ash:2379
      - --member=birch=https://birch:2379
      - --member=cedar=https://cedar:2379
      - --cacert=/pki/clusters/ca.crt
      - --cert=/pki/clusters/tls.crt
      - --key=/pki/clusters/tls.key
      - --auto-compaction-retention=1h
      - --listen-client-urls=https://0.0.0.0:2379
      - --advertise-client-urls=https://localhost:2379
      - --listen-metrics-urls=http://0.0.0.0:2381
      - --client-cert-auth
      - --trusted-ca-file=/pki/users/ca.crt
      - --cert-file=/pki/users/tls.crt
      - --key-file=/pki/users/tls.key
    restart: always
    networks: [clusters, users]
    ports: ["127.0.0.1:2379:2379"]
    security_opt: ["no-new-privileges:true"]
    volumes: ["./pki/metaetcd:/pki:ro"]

networks:
  clusters:
    internal: true
  users: {}

volumes:
  ash: {}
  birch: {}
  cedar: {}
