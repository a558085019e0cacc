name: etcd
services:
  etcd:
    image: quay.io/coreos/etcd:v3.5.16
    environment:
      ETCD_NAME: etcd-{{.Task.Slot}}
      ETCD_DATA_DIR: /data/etcd
      ETCD_LISTEN_CLIENT_URLS: http://0.0.0.0:2379
      ETCD_LISTEN_PEER_URLS: http://0.0.0.0:2380
      ETCD_ADVERTISE_CLIENT_URLS: http://etcd-{{.Task.Slot}}:2379
      ETCD_INITIAL_ADVERTISE_PEER_URLS: http://etcd-{{.Task.Slot}}:2380
      ETCD_INITIAL_CLUSTER: etcd-1=http://etcd-1:2380,etcd-2=http://etcd-2:2380,etcd-3=http://etcd-3:2380
      ETCD_AUTO_COMPACTION_RETENTION: 1h
    volumes: ["data:/data"]
    x-members: true
    x-ready: {http: "localhost:2379/readyz", interval: 1s}
    deploy: {replicas: 3}
volumes:
  data:
