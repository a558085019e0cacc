# A first stack. Run `skep local up examples/timecheck.yaml`, then open the addresses that it prints.
#
# It requires only a shell and python3 in a standard location (/usr/bin or /usr/local/bin).
name: demo

services:
  timecheck:
    # Prints the time every five seconds. `$$` passes a literal dollar sign to the shell.
    command:
      - sh
      - -c
      - |
        while :; do
          echo "App version: $$VERSION; time check: $$(date +%H:%M.%S)"
          sleep 5
        done
    environment:
      VERSION: "1.0"
    deploy:
      replicas: 2

  web:
    # Each replica listens on its own address and responds with its name. In a multi-node cluster,
    # web.py must be at the same path on every node and readable by all users, for example in
    # /srv/examples.
    command: python3 web.py {{.Task.Address}}:8080
    working_dir: .
    stop_grace_period: 30s
    ports:
      - 8080:8080
    healthcheck:
      test: ["CMD", "python3", "-S", "web.py", "--probe", "{{.Task.Address}}:8080"]
      interval: 5s
      timeout: 2s
      retries: 3
      start_period: 10s
      start_interval: 200ms
    deploy:
      replicas: 3
      restart_policy:
        condition: any
        delay: 0s
