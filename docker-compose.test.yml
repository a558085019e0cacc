# A single-machine cluster of containers for `make test SUITE=cluster`: three managers, three workers and a client. To
# run it manually, use `deploy/test-cluster up` and `deploy/test-cluster down` as root.
#
# Each worker runs its own Docker engine inside its container. The host's engine would not work: a task's container
# joins a network namespace that is a file in the worker's mounts, using a runtime in the worker's file system.
# Killing a worker must also kill its containers, as a power failure would. A worker's /var/lib/docker is a volume,
# because overlay file systems cannot be stacked.
#
# Managers run an agent and a netproxy too, as they do on machines, so all six nodes are privileged.
# Managers are drained and have no Docker engine.
#
# Node addresses are static, so that they survive a restart.

x-node: &node
  image: skep-node:test
  init: false  # the image has its own init
  stop_grace_period: 10s

x-environment: &environment
  SKEP_NODE_FOUNDER: 172.30.250.11
  SKEP_NODE_VIP: ${SKEP_NODE_VIP:-auto}
  # For `skep` in any of these containers.
  SKEP_ADDRESS: 172.30.250.11:7410,172.30.250.12:7410,172.30.250.13:7410
  SKEP_IDENTITY: /shared/identity

x-machine: &machine
  <<: *node
  privileged: true
  # A tmpfs, as on a real machine. Otherwise, stale files from before a restart would look current.
  tmpfs: [/run:exec]
  volumes: [/etc/skep, /var/lib/skep-manager, /var/lib/skep-agent, /var/lib/skep-netproxy, /var/lib/docker, "shared:/shared"]

services:
  m1:
    <<: *machine
    hostname: m1
    environment: {<<: *environment, SKEP_NODE_ROLE: manager, SKEP_NODE_NAME: m1, SKEP_NODE_ADDRESS: 172.30.250.11}
    networks: {nodes: {ipv4_address: 172.30.250.11}}

  m2:
    <<: *machine
    hostname: m2
    environment: {<<: *environment, SKEP_NODE_ROLE: manager, SKEP_NODE_NAME: m2, SKEP_NODE_ADDRESS: 172.30.250.12}
    networks: {nodes: {ipv4_address: 172.30.250.12}}

  m3:
    <<: *machine
    hostname: m3
    environment: {<<: *environment, SKEP_NODE_ROLE: manager, SKEP_NODE_NAME: m3, SKEP_NODE_ADDRESS: 172.30.250.13}
    networks: {nodes: {ipv4_address: 172.30.250.13}}

  w1:
    <<: *machine
    hostname: w1
    environment: {<<: *environment, SKEP_NODE_ROLE: worker, SKEP_NODE_NAME: w1, SKEP_NODE_ADDRESS: 172.30.250.21}
    networks: {nodes: {ipv4_address: 172.30.250.21}}

  w2:
    <<: *machine
    hostname: w2
    environment: {<<: *environment, SKEP_NODE_ROLE: worker, SKEP_NODE_NAME: w2, SKEP_NODE_ADDRESS: 172.30.250.22}
    networks: {nodes: {ipv4_address: 172.30.250.22}}

  w3:
    <<: *machine
    hostname: w3
    environment: {<<: *environment, SKEP_NODE_ROLE: worker, SKEP_NODE_NAME: w3, SKEP_NODE_ADDRESS: 172.30.250.23}
    networks: {nodes: {ipv4_address: 172.30.250.23}}

  client:
    <<: *node
    hostname: client
    environment: {<<: *environment, SKEP_NODE_ROLE: client}
    volumes: ["shared:/shared"]
    networks: {nodes: {ipv4_address: 172.30.250.31}}

# Join tokens, and an identity for the client.
volumes:
  shared:

networks:
  nodes:
    ipam:
      config:
        - subnet: 172.30.250.0/24
