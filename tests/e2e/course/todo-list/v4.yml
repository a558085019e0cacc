# A secret provides the database credentials.
version: "3.7"

services:
  todo-web:
    image: diamol/ch06-todo-list
    ports: ["8080:80"]
    networks: [app-net]
    configs: [{source: todo-list-config, target: /app/config/config.json}]
    secrets: [{source: todo-list-secret, target: /app/config/secrets.json}]
    deploy:
      update_config: {monitor: 0s}
      resources: {limits: {cpus: "0.50", memory: 100M}}
  todo-db:
    image: diamol/postgres:11.5
    networks: [app-net]

networks: {app-net: }
configs: {todo-list-config: {external: true}}
secrets: {todo-list-secret: {external: true}}
