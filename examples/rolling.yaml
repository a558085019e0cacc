# A service that is updated two replicas at a time, and rolled back automatically if the new ones fail.
#
# Run `skep local up examples/rolling.yaml`, then change RELEASE below (or set RELEASE=2 in the
# environment) and run it again. To see how a second file overrides the first, run `skep stack
# config` with `-c examples/rolling.yaml -c examples/rolling-prod.yaml`.
name: rolling

services:
  web:
    # web.py responds with its replica's name.
    command: python3 web.py {{.Task.Address}}:8080
    working_dir: .
    environment:
      RELEASE: ${RELEASE:-1}
    stop_grace_period: 30s
    ports:
      - 8081:8080
    healthcheck:
      test: ["CMD", "python3", "-S", "web.py", "--probe", "{{.Task.Address}}:8080"]
      interval: 5s
      timeout: 2s
      start_period: 10s
      start_interval: 200ms
    deploy:
      replicas: 4
      update_config:
        parallelism: 2
        # At least as long as `monitor`, so that each batch is verified before the next one starts.
        delay: 5s
        # A replica that fails within this period after becoming healthy counts as an update
        # failure.
        monitor: 5s
        failure_action: rollback
        # The old replica serves until the new one is healthy.
        order: start-first
      rollback_config:
        # Roll back all replicas at once.
        parallelism: 0
        order: start-first
