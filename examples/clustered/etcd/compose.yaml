name: etcd
services:
  etcd:
    image: quay.io/coreos/etcd:v3.5.16
    hostname: etcd-{{.Task.Slot}}
    environment:
      ETCD_NAME: etcd-{{.Task.Slot}}
      ETCD_DATA_DIR: /data/etcd
      ETCD_LISTEN_CLIENT_URLS: http://0.0.0.0:2379
      ETCD_LISTEN_PEER_URLS: http://0.0.0.0:2380
      ETCD_ADVERTISE_CLIENT_URLS: http://etcd-{{.Task.Slot}}:2379
      ETCD_INITIAL_ADVERTISE_PEER_URLS: http://etcd-{{.Task.Slot}}:2380
      ETCD_INITIAL_CLUSTER: etcd-1=http://etcd-1:2380,etcd-2=http://etcd-2:2380,etcd-3=http://etcd-3:2380
    volumes: ["data:/data"]
    x-drain-timeout: 0s
    deploy: {replicas: 3, placement: {max_replicas_per_node: 1}}
volumes:
  data: {name: "etcd-{{.Task.Slot}}"}
