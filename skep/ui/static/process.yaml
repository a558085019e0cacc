# Runs a command that is installed on the nodes, without a container.
name: hello

services:
  web:
    x-engine: process
    command: sleep 3600
    deploy:
      replicas: 2
