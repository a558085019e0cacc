"""A PostgreSQL service and its image, for clusters whose machines are containers."""

from __future__ import annotations

from tests.compose.cluster import Cluster
from tests.support import hubimages
from tests.support.documented_dumps import read_commands
from tests.support.images import archive_of

# Like the official image, this initializes an empty volume with a temporary server that listens
# only on its Unix socket. Here, anything that is loaded into that server is discarded.
# The final server rejects connections for a moment after it opens its port. A slow search for
# archived WAL files extends that moment to several seconds.
ENTRYPOINT = """
if [ ! -e $$PGDATA/PG_VERSION ]; then
  mkdir -p /run/postgresql; chown postgres /run/postgresql
  setpriv --reuid=postgres --regid=postgres --clear-groups sh -ec '
    initdb -N -D /tmp/init; pg_ctl -D /tmp/init -o "-c listen_addresses=" start
    sleep 8; pg_ctl -D /tmp/init stop'
  postgres-entrypoint postgres --version
  install -o postgres /dev/null $$PGDATA/recovery.signal
  exec postgres-entrypoint postgres -c hot_standby=off -c restore_command='sleep 1; false'
fi
exec postgres-entrypoint postgres
"""
DATABASE = {
    "image": "postgres:17",
    "entrypoint": ["sh", "-ec", ENTRYPOINT],
    "volumes": ["/var/lib/postgresql/data"],
    "environment": {"POSTGRES_PASSWORD": "secret"},
    "healthcheck": {"test": "pg_isready -U postgres", "interval": "1s", "retries": 120},
    "deploy": {"placement": {"constraints": ["node.role == worker"]}},
    "x-backup": read_commands("restore-backups.md"),
}


def load_image(machines: Cluster) -> None:
    archive = archive_of({"postgres:17": hubimages.images()["library/postgres:17"]})
    for node in machines.nodes[1:]:
        node.execute("docker", "load", stdin=archive)
