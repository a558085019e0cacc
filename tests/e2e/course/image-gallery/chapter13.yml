# Chapter 13 lab: three services with limits, on a network without the stack prefix.
version: "3.7"

x-limits: &limits {limits: {cpus: "0.50", memory: 100M}}

services:
  accesslog:
    image: diamol/ch09-access-log
    networks: [gallery]
    deploy: {replicas: 3, resources: *limits}
  iotd:
    image: diamol/ch09-image-of-the-day
    ports: ["8088:80"]
    networks: [gallery]
    deploy: {replicas: 5, resources: *limits}
  image-gallery:
    image: diamol/ch09-image-gallery
    ports: ["80:80"]
    networks: [gallery]
    deploy: {replicas: 2, resources: *limits}

networks:
  gallery: {name: image-gallery-prod}
