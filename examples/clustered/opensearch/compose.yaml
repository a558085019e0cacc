name: opensearch

services:
  search:
    image: opensearchproject/opensearch:3.5.0
    environment:
      node.name: search-{{.Task.Slot}}
      network.publish_host: search-{{.Task.Slot}}
      discovery.seed_hosts: search-1,search-2,search-3
      cluster.initial_cluster_manager_nodes: search-1,search-2,search-3
      OPENSEARCH_JAVA_OPTS: -Xms${OPENSEARCH_HEAP:-1g} -Xmx${OPENSEARCH_HEAP:-1g}
      DISABLE_INSTALL_DEMO_CONFIG: "true"
      DISABLE_SECURITY_PLUGIN: "true"
    volumes: ["data:/usr/share/opensearch/data"]
    x-members: true
    # Ready: the member has joined a cluster that has a cluster manager, whatever its color.
    x-ready: {http: "localhost:9200/_cluster/health?cluster_manager_timeout=2s"}
    # Safe to stop: every shard has all of its replicas.
    x-safe-to-stop: {http: "localhost:9200/_cluster/health?wait_for_status=green&timeout=5s"}
    stop_grace_period: 60s
    deploy: {replicas: 3}

volumes:
  data:
