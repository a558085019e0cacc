name: rabbitmq

services:
  rabbitmq:
    image: rabbitmq:4.2
    environment:
      RABBITMQ_DEFAULT_USER: app
      RABBITMQ_DEFAULT_PASS: ${RABBITMQ_PASSWORD:?}
    configs:
      - {source: settings, target: /etc/rabbitmq/conf.d/50-cluster.conf}
      - {source: ready, target: /etc/rabbitmq/ready.erl}
    secrets:
      - {source: cookie, target: /var/lib/rabbitmq/.erlang.cookie, uid: "999", gid: "999", mode: 0400}
    volumes: ["data:/var/lib/rabbitmq"]
    x-members: true
    x-ready:
      test: bash -c '</dev/tcp/localhost/5672' && rabbitmqctl eval_file /etc/rabbitmq/ready.erl
      interval: 15s
      # rabbitmqctl starts an Erlang VM, which is slow on a busy node.
      timeout: 1m
      start_period: 5m
      start_interval: 3s
    pre_stop: [{command: rabbitmq-upgrade drain}]
    stop_grace_period: 60s
    x-drain-timeout: 0s
    deploy: {replicas: 3}

volumes:
  data:
secrets:
  cookie: {environment: RABBITMQ_COOKIE}
configs:
  settings:
    content: |
      cluster_formation.peer_discovery_backend = classic_config
      cluster_formation.classic_config.nodes.1 = rabbit@rabbitmq-1
      cluster_formation.classic_config.nodes.2 = rabbit@rabbitmq-2
      cluster_formation.classic_config.nodes.3 = rabbit@rabbitmq-3
      cluster_formation.discovery_retry_limit = unlimited
      default_queue_type = quorum
      quorum_queue.continuous_membership_reconciliation.enabled = true
      quorum_queue.continuous_membership_reconciliation.target_group_size = 3
      net_ticktime = 20
  # Ready: the cluster is complete, and each local queue is within 100 entries of its leader.
  ready:
    content: |
      true = rabbit:is_serving(),
      [_, _, _ | _] = rabbit_nodes:list_members(),
      Index = fun(Server) -> maps:get(commit_index, ra:key_metrics(Server)) end,
      [] = [Name || {Name, _} <- ra_directory:list_registered(quorum_queues),
                    Index(ra_leaderboard:lookup_leader(Name)) - Index({Name, node()}) > 100].
