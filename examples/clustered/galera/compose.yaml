name: galera

services:
  galera:
    image: mariadb:11.8
    command: member start
    environment:
      MARIADB_DATABASE: app
      MARIADB_USER: app
      MARIADB_PASSWORD_FILE: /run/secrets/password
      MARIADB_ROOT_PASSWORD_FILE: /run/secrets/root-password
    configs:
      - {source: script, target: /usr/local/bin/member, mode: 0555}
      - {source: settings, target: /etc/mysql/conf.d/galera.cnf}
    secrets: [password, root-password]
    volumes: ["data:/var/lib/mysql"]
    x-members: true
    x-ready: {test: member is-synced, interval: 3s}
    # A member that has lost the majority restarts, so that it can take part in a recovery.
    healthcheck: {test: "! member is-non-primary", interval: 10s, retries: 3}
    stop_grace_period: 60s
    x-drain-timeout: 0s
    deploy: {replicas: 3}

volumes:
  data:
secrets:
  password: {environment: MARIADB_PASSWORD}
  root-password: {environment: MARIADB_ROOT_PASSWORD}
configs:
  script: {file: member.sh}
  settings:
    content: |
      [mariadbd]
      binlog_format = ROW
      innodb_autoinc_lock_mode = 2
      innodb_flush_log_at_trx_commit = 1
      wsrep_on = ON
      wsrep_provider = /usr/lib/galera/libgalera_smm.so
      wsrep_provider_options = "pc.recovery=false"
      wsrep_cluster_address = gcomm://galera-1,galera-2,galera-3
      wsrep_sst_method = mariabackup
