# All production settings in one file.
version: "3.7"

services:
  numbers-api:
    healthcheck:
      test: ["CMD-SHELL", "wget -q -O /dev/null http://127.0.0.1/health"]
      interval: 2s
      retries: 2
      start_period: 1s
      start_interval: 500ms
    deploy:
      replicas: 6
      update_config: {parallelism: 3, monitor: 1s, failure_action: rollback, order: start-first}
      rollback_config: {parallelism: 6, monitor: 0s, failure_action: continue, order: start-first}
      resources: {limits: {cpus: "0.50", memory: 75M}}
  numbers-web:
    ports: [{target: 80, published: 80, mode: host}]
    healthcheck: {interval: 2s, start_period: 5s, start_interval: 500ms}
    deploy:
      replicas: 3
      placement: {max_replicas_per_node: 1}
      update_config: {monitor: 0s}
      resources: {limits: {cpus: "0.75", memory: 150M}}

networks: {app-net: {name: numbers-prod}}
