# Two replicas, with resource limits.
version: "3.7"

services:
  todo-web:
    image: diamol/ch06-todo-list
    ports: ["8080:80"]
    deploy:
      replicas: 2
      update_config: {monitor: 0s}
      resources: {limits: {cpus: "0.50", memory: 100M}}
