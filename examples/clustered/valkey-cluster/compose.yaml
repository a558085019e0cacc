name: valkey-cluster

services:
  valkey:
    image: valkey/valkey:9.1
    command: member start
    configs: [{source: script, target: /usr/local/bin/member, mode: 0555}]
    secrets: [password]
    volumes: ["data:/data"]
    x-members: true
    x-ready: {test: member is-ready, interval: 3s}
    pre_stop: [{command: member hand-over}]
    stop_grace_period: 60s
    x-drain-timeout: 0s
    deploy: {replicas: 3}

volumes:
  data:
configs:
  script: {file: member.sh}
secrets:
  password: {environment: VALKEY_PASSWORD}
