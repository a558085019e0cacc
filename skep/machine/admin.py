"""The part of `skep init USER@HOST` that uses the credentials of the server's manager.

Without arguments, it prints a `ManagerInfo` as JSON. With a name, it reads a public key from stdin,
creates an admin, and prints the `IssuedIdentity`. The user's name ends with a part of the key's
digest, so repeating the request replaces only a certificate for the same key.
"""

from __future__ import annotations

import asyncio
import sys
from collections.abc import Sequence

import msgspec

from skep import client
from skep.discovery import layout
from skep.domain.identity import IssuedIdentity
from skep.domain.rows.users import UserRole
from skep.identity import certificates
from skep.machine.remote.setup import ManagerInfo

CALL_DEADLINE_S = 20.0
DIGEST_CHARACTERS = 8


async def create_admin(cluster: client.Cluster, prefix: str, public_key: bytes) -> IssuedIdentity:
    """Create the admin that belongs to a key, or issue its certificate again."""
    name = f"{prefix}-{certificates.key_digest(public_key)[:DIGEST_CHARACTERS]}"
    try:
        response = await cluster.users.create(name, UserRole.ADMIN, public_key)
    except client.AlreadyExists:
        response = await cluster.users.rotate(name, public_key)
    return response.to_issued_identity()


async def _respond(arguments: Sequence[str]) -> ManagerInfo | IssuedIdentity:
    machine = layout.this_machine()
    address = layout.local_control_address(
        layout.read(machine.config_file(layout.MANAGER)) or sys.exit("this node is not a manager")
    )
    identity = str(machine.manager_identity)
    async with client.connect([address], identity=identity, deadline_s=CALL_DEADLINE_S) as cluster:
        if arguments:
            return await create_admin(cluster, arguments[0], sys.stdin.buffer.read())
        row = (await cluster.info()).cluster
        return ManagerInfo(cluster_id=row.id, cluster_name=row.name, control_address=address)


if __name__ == "__main__":
    try:
        sys.stdout.buffer.write(msgspec.json.encode(asyncio.run(_respond(sys.argv[1:]))))
    except client.ClientError as error:
        sys.exit(str(error))
