# Production settings. The course runs the web service on every node with `mode: global`.
version: "3.7"

services:
  numbers-api:
    deploy:
      replicas: 6
      update_config: {monitor: 0s}
      resources: {limits: {cpus: "0.50", memory: 75M}}
  numbers-web:
    ports: [{target: 80, published: 80, mode: host}]
    deploy:
      replicas: 3
      update_config: {monitor: 0s}
      placement: {max_replicas_per_node: 1}
      resources: {limits: {cpus: "0.75", memory: 150M}}

networks: {app-net: {name: numbers-prod}}
