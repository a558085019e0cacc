"""Bootstrap of the certificate authority (CA) from disk into the database.

The command that creates a cluster writes the CA to a file next to the first managers' identity. The
first leader copies it into the database, and the file is then deleted.
"""

from __future__ import annotations

from pathlib import Path

import msgspec

from skep.domain.rows.authority import Authority
from skep.errors import Rejected
from skep.identity.adapters.credentials import Credentials, replace_file
from skep.manager.database.store.store import Store

BOOTSTRAP_CA_FILE = "authority.json"


def write_bootstrap_ca(identity_dir: Path, authority: Authority) -> None:
    """Write a new CA to an identity directory.

    Raises:
        OSError: The file cannot be written.
    """
    replace_file(identity_dir / BOOTSTRAP_CA_FILE, msgspec.json.encode(authority))


def read_bootstrap_ca(identity_dir: Path) -> Authority | None:
    """Return the CA of a new cluster, or None if the file does not exist.

    Raises:
        Rejected: The file is malformed.
    """
    path = identity_dir / BOOTSTRAP_CA_FILE
    try:
        return msgspec.json.decode(path.read_bytes(), type=Authority)
    except FileNotFoundError:
        return None
    except msgspec.DecodeError as error:
        raise Rejected(f"{path}: {error}") from None


def watch_ca(store: Store, cluster_id: str, credentials: Credentials) -> None:
    """Keep this manager's certificate chain in sync with the CA in the store.

    The bootstrap CA file is deleted once the store contains the CA.
    """
    current: Authority | None = None

    def on_change(_: object) -> None:
        nonlocal current
        authority = store.tables.get(Authority, cluster_id)
        if authority is not None and authority is not current:
            current = authority
            credentials.set_extra_chain(authority.served_chain)
            (credentials.directory / BOOTSTRAP_CA_FILE).unlink(missing_ok=True)

    store.subscribe(on_change, (Authority,))
