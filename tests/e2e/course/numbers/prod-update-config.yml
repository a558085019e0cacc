# Update three tasks at a time, start-first, and roll back if they do not stay healthy.
version: "3.7"

services:
  numbers-api:
    deploy:
      update_config: {parallelism: 3, monitor: 1s, failure_action: rollback, order: start-first}
