# Grafana on port 3000 of every node. Log in as admin with the password below.
name: grafana

services:
  grafana:
    image: grafana/grafana:latest
    ports:
      - "3000:3000"
    environment:
      GF_SECURITY_ADMIN_PASSWORD: PASSWORD
    volumes:
      - data:/var/lib/grafana

volumes:
  data:
