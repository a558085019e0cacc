name: postgres
services:
  pg:
    build: .
    command:
      - sh
      - -c
      - |
        export PATRONI_SUPERUSER_PASSWORD="$$(cat /run/secrets/password)"
        export PATRONI_REPLICATION_PASSWORD="$$PATRONI_SUPERUSER_PASSWORD"
        exec patroni /patroni.yaml
    environment:
      PATRONI_NAME: pg-{{.Task.Slot}}
      PATRONI_RESTAPI_CONNECT_ADDRESS: pg-{{.Task.Slot}}:8008
      PATRONI_POSTGRESQL_CONNECT_ADDRESS: pg-{{.Task.Slot}}:5432
      PATRONICTL_CONFIG_FILE: /patroni.yaml
    configs: [{source: patroni, target: /patroni.yaml}]
    secrets: [password]
    volumes: ["data:/var/lib/postgresql/data"]
    networks: [default, etcd]
    x-members:
      leader: {http: "localhost:8008/primary"}
    x-ready: {http: "localhost:8008/read-only-quorum", interval: 1s}
    stop_grace_period: 60s
    deploy: {replicas: 3}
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
    volumes: ["etcd:/data"]
    networks: [etcd]
    x-members: true
    x-ready: {http: "localhost:2379/readyz", interval: 1s}
    deploy: {replicas: 3}
networks:
  etcd: {internal: true}
volumes: {data: , etcd: }
secrets:
  password: {file: password.txt}
configs:
  patroni:
    content: |
      scope: postgres
      restapi: {listen: "0.0.0.0:8008", allowlist_include_members: true}
      etcd3: {hosts: "etcd-1:2379,etcd-2:2379,etcd-3:2379"}
      bootstrap:
        initdb: [data-checksums]
        dcs:
          ttl: 20
          loop_wait: 2
          retry_timeout: 9
          synchronous_mode: quorum
          synchronous_mode_strict: true
          postgresql: {use_pg_rewind: true}
      postgresql:
        listen: 0.0.0.0:5432
        data_dir: /var/lib/postgresql/data/pgdata
        basebackup: {checkpoint: fast}
        remove_data_directory_on_rewind_failure: true
        pg_hba: [local all all peer, host all all all scram-sha-256, host replication replicator all scram-sha-256]
        authentication: {superuser: {username: postgres}, replication: {username: replicator}}
