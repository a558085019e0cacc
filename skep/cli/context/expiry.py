"""Warns before a user's certificate expires."""

from __future__ import annotations

import time
from pathlib import Path

from skep.cli.context.userfile import UserFile
from skep.cli.errors import Exit, Failure
from skep.cli.terminal.output import note
from skep.discovery.local import home
from skep.domain.base import SECOND_NS
from skep.domain.identity import Identity, Role
from skep.errors import Rejected
from skep.identity.adapters.credentials import IdentityNote, read_note

# Some clusters are used only once a month.
WARNING_NS = 30 * 86_400 * SECOND_NS


def read(folder: str) -> IdentityNote | None:
    """Return the identity in `directory` if it belongs to a user."""
    try:
        credentials = read_note(Path(folder)) if folder else None
    except Rejected:
        # The error is reported when connecting.
        return None
    return credentials if credentials is not None and credentials.identity.role.is_person else None


def is_over(of: IdentityNote | UserFile) -> bool:
    """Return whether a certificate has expired, according to this machine's clock."""
    return of.expires_ns <= time.time_ns()


def check(of: IdentityNote | UserFile, folder: str = "") -> None:
    """Raise Failure if a certificate has expired, because managers reject it without a reason.

    `directory` is the identity directory, if the certificate is in use.
    """
    if is_over(of):
        subject = f"{of.identity.role.value} {of.identity.name}"
        raise Failure(
            f"the certificate of {subject} expired on {_day(of)}; {_way_out(of.identity, folder)}",
            Exit.REFUSED,
        )


def _way_out(of: Identity, folder: str) -> str:
    for name in home.names():
        local = home.Home(name)
        if folder and Path(folder) == local.identity:
            return f"to renew it, run: skep up{local.option}"
    issuer = "another admin, or root on a manager," if of.role is Role.ADMIN else "an admin"
    return (
        f"ask {issuer} for a new one ('skep user rotate {of.name}'), then run: skep context "
        "import FILE"
    )


def warn(of: IdentityNote) -> None:
    """Remind the user to renew a certificate that expires soon."""
    if of.expires_ns - time.time_ns() < WARNING_NS:
        note(
            f"skep: note: your certificate expires on {_day(of)}; to renew it, run: skep user renew"
        )


def _day(of: IdentityNote | UserFile) -> str:
    return time.strftime("%Y-%m-%d", time.localtime(of.expires_ns / SECOND_NS))
