# Chapter 14 lab: four API replicas, updated two at a time and rolled back all at once.
version: "3.7"

services:
  accesslog:
    image: diamol/ch04-access-log
    networks: [gallery]
  iotd:
    image: diamol/ch04-image-of-the-day
    networks: [gallery]
    healthcheck:
      test: ["CMD-SHELL", "wget -q -O /dev/null http://127.0.0.1/image"]
      interval: 500ms
    deploy:
      replicas: 4
      update_config: {parallelism: 2, order: start-first, monitor: 1s, failure_action: rollback}
      rollback_config: {parallelism: 4, order: start-first, monitor: 0s}
  image-gallery:
    image: diamol/ch04-image-gallery
    ports: ["80:80"]
    networks: [gallery]

networks: {gallery: }
