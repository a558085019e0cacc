# The API image has no health check. The web image has one, and this file changes its timing.
version: "3.7"

services:
  numbers-api:
    healthcheck:
      test: ["CMD-SHELL", "wget -q -O /dev/null http://127.0.0.1/health"]
      interval: 2s
      retries: 2
      start_period: 1s
      start_interval: 500ms
  numbers-web:
    healthcheck: {interval: 2s, start_period: 5s, start_interval: 500ms}
