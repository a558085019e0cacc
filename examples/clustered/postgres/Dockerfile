FROM postgres:17
RUN apt-get update && apt-get install -y --no-install-recommends patroni python3-etcd
USER postgres
STOPSIGNAL SIGTERM
