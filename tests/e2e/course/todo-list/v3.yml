# A config selects the database backend, but the credentials are missing.
version: "3.7"

services:
  todo-web:
    image: diamol/ch06-todo-list
    ports: ["8080:80"]
    networks: [app-net]
    configs: [{source: todo-list-config, target: /app/config/config.json}]
    deploy:
      update_config: {monitor: 0s}
      resources: {limits: {cpus: "0.50", memory: 100M}}
  todo-db:
    image: diamol/postgres:11.5
    networks: [app-net]

networks: {app-net: }
configs: {todo-list-config: {external: true}}
