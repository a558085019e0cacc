# PostgreSQL for services on the "database" network. Data is stored on the node that runs it.
name: database

services:
  postgres:
    image: postgres:17
    environment:
      POSTGRES_PASSWORD: PASSWORD
    volumes:
      - data:/var/lib/postgresql/data
    networks:
      - database
    healthcheck:
      test: pg_isready -U postgres
      interval: 10s
    stop_grace_period: 1m

volumes:
  data:

networks:
  database:
    name: database
