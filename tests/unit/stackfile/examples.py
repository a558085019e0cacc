"""Stack files that use many keys at once, for both the parser and the writer."""

from __future__ import annotations

FULL = """\
version: "3.9"
x-log: &log
  logging: {driver: json-file, options: {max-size: 1m, max-file: "3"}}
services:
  web:
    <<: *log
    image: shop/web:1.2
    entrypoint: python3 -u
    command: ["web.py", "{{.Task.Address}}", "${MODE:-fast}", 22:22, no]
    environment:
      ON: yes
      PORT: 8080
      TZ:
      GONE:
    working_dir: app
    user: "1000"
    stop_signal: INT
    stop_grace_period: 1m30s
    x-drain-timeout: 2m
    healthcheck:
      test: ["CMD", "python3", "probe.py"]
      interval: 2s
      timeout: 1s
      retries: 5
      start_period: 3s
      start_interval: 500ms
    ports:
      - 8080:80
      - "81"
      - 9000-9001:90-91/tcp
      - target: 443
        published: "8443"
        protocol: tcp
        mode: ingress
        name: https
        x-balance: least_connections
        x-proxy-protocol: {send: v2, accept: true}
      - "53:53/udp"
    expose: ["9100", 53/udp]
    networks:
      front: {aliases: [www]}
      outside:
    deploy:
      mode: replicated
      replicas: 3
      labels: {team: shop, empty: }
      resources:
        limits: {cpus: "0.50", memory: 100M, pids: 20}
        reservations: {cpus: 0.1, memory: 10M}
      restart_policy: {condition: on-failure, delay: 0s, max_attempts: 3, window: 1m}
      placement:
        constraints: [node.labels.disk == ssd, node.hostname!=w1]
    x-engine: process
    x-note: for somebody else
networks:
  front:
    driver: overlay
    driver_opts: {encrypted: "", mtu: 1400}
    attachable: true
    internal: true
    enable_ipv6: false
    labels: {team: shop}
    ipam: {driver: default, config: [{subnet: 10.7.0.0/16, gateway: 10.7.0.9}]}
  outside: {external: true, name: public}
"""
TOP = """\
volumes:
  data:
  named: {name: shared, driver: nfs, driver_opts: {share: 'a:/b'}, labels: [x=y], x-movable: true}
  out: {external: true}
  older: {external: {name: other}}
  plain: {driver: local}
"""
FILES = """\
configs:
  site: {file: ./site.conf, labels: {a: b}}
  greet: {content: "hello ${WHO}\\n", name: greeting}
  there: {external: true}
  older: {external: {name: other}}
secrets:
  key: {environment: KEY}
  file: {file: /srv/site.conf}
  outer: {external: true, name: outer-key}
"""
