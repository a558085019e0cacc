# Overrides for rolling.yaml: more replicas, spread across zones, with at most two per node.
services:
  web:
    environment:
      - MODE=production
    deploy:
      replicas: 6
      update_config:
        parallelism: 1
        max_failure_ratio: 0.2
        x-healthy-deadline: 60s
      placement:
        preferences:
          - spread: node.labels.zone
        max_replicas_per_node: 2
