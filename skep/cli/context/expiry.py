"""Warns before a user's certificate expires."""

from __future__ import annotations

import time
from pathlib import Path

from skep.cli.errors import Exit, Failure
from skep.cli.terminal.output import note
from skep.discovery.local import home
from skep.domain.base import SECOND_NS
from skep.domain.identity import Identity, Role
from skep.errors import Rejected
from skep.identity.adapters.credentials import IdentityMetadata, read_identity_metadata
from skep.identity.credentials_file import UserFile

# Warn early, because some clusters are used only once a month.
WARNING_NS = 30 * 86_400 * SECOND_NS


def read(directory: str) -> IdentityMetadata | None:
    """Return the identity in `directory` if it belongs to a user."""
    try:
        credentials = read_identity_metadata(Path(directory)) if directory else None
    except Rejected:
        # The error is reported when connecting.
        return None
    return credentials if credentials is not None and credentials.identity.role.is_user else None


def is_expired(credentials: IdentityMetadata | UserFile) -> bool:
    """Return whether a certificate has expired, according to this machine's clock."""
    return credentials.expires_at_ns <= time.time_ns()


def check(credentials: IdentityMetadata | UserFile, directory: str = "") -> None:
    """Raise Failure if a certificate has expired.

    Managers reject an expired certificate without saying why. `directory` is the identity
    directory, if the certificate is in use.
    """
    if is_expired(credentials):
        subject = f"{credentials.identity.role.value} {credentials.identity.name}"
        raise Failure(
            f"the certificate of {subject} expired on {_day(credentials)}; "
            f"{_renewal_hint(credentials.identity, directory)}",
            Exit.REFUSED,
        )


def _renewal_hint(identity: Identity, directory: str) -> str:
    for name in home.names():
        local = home.Home(name)
        if directory and Path(directory) == local.identity:
            return f"to renew it, run: skep local up{local.option}"
    issuer = "another admin, or root on a manager," if identity.role is Role.ADMIN else "an admin"
    return (
        f"ask {issuer} for a new one ('skep user rotate {identity.name}'), then run: skep context "
        "import FILE"
    )


def warn(credentials: IdentityMetadata) -> None:
    """Remind the user to renew a certificate that expires soon."""
    if credentials.expires_at_ns - time.time_ns() < WARNING_NS:
        note(
            f"skep: note: your certificate expires on {_day(credentials)}; to renew it, run: skep "
            "user renew"
        )


def _day(credentials: IdentityMetadata | UserFile) -> str:
    return time.strftime("%Y-%m-%d", time.localtime(credentials.expires_at_ns / SECOND_NS))
