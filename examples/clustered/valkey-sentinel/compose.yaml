name: valkey-sentinel

x-valkey: &valkey
  image: valkey/valkey:9.1
  configs: [{source: script, target: /usr/local/bin/member, mode: 0555}]
  secrets: [password]
  stop_grace_period: 60s
  x-drain-timeout: 0s
  deploy: {replicas: 3}

services:
  valkey:
    <<: *valkey
    command: member start
    volumes: ["data:/data"]
    x-members: {leader: member is-primary}
    x-ready: {test: member is-ready, interval: 3s}
    pre_stop: [{command: member hand-over}]
  sentinel:
    <<: *valkey
    command: member start-sentinel
    volumes: ["state:/data"]
    x-members: true
    x-ready: {test: member can-fail-over, interval: 3s}
    pre_stop: [{command: member finish-failover}]

volumes:
  data:
  state:
configs:
  script: {file: member.sh}
secrets:
  password: {environment: VALKEY_PASSWORD}
