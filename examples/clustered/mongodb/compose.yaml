name: mongodb

services:
  mongo:
    image: mongo:8.3
    command: mongod --replSet rs0 --bind_ip_all --keyFile /run/secrets/key
    configs: [{source: script, target: /member.js}]
    secrets:
      - password
      - {source: key, uid: "999", gid: "999", mode: 0400}
    volumes: ["data:/data/db"]
    tmpfs: [/data/configdb]
    x-members: true
    x-ready:
      test: CHECK=ready mongosh --quiet /member.js
      interval: 30s
      timeout: 2m
      retries: 2
      start_period: 5m
    x-safe-to-stop: {test: CHECK=safe mongosh --quiet /member.js, interval: 5s, timeout: 2m}
    stop_grace_period: 60s
    x-drain-timeout: 0s
    deploy: {replicas: 3}

volumes:
  data:
configs:
  script: {file: member.js}
secrets:
  password: {environment: MONGO_PASSWORD}
  key: {environment: MONGO_KEY}
