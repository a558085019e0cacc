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
    """The identity in use, if it is a user's."""
    try:
        found = read_note(Path(folder)) if folder else None
    except Rejected:
        # The connection reports the problem.
        return None
    return found if found is not None and found.identity.role.is_person else None


def is_over(of: IdentityNote | UserFile) -> bool:
    """Whether a certificate has expired, by this machine's clock."""
    return of.expires_ns <= time.time_ns()


def check(of: IdentityNote | UserFile, folder: str = "") -> None:
    """Raise Failure for an expired certificate, which managers would refuse without a reason. It is
    in a `folder` if it is in use."""
    if is_over(of):
        who = f"{of.identity.role.value} {of.identity.name}"
        raise Failure(
            f"the certificate of {who} expired on {_day(of)}; {_way_out(of.identity, folder)}",
            Exit.REFUSED,
        )


def _way_out(of: Identity, folder: str) -> str:
    for name in home.names():
        local = home.Home(name)
        if folder and Path(folder) == local.identity:
            return f"this renews it: skep up{local.option}"
    whom = "another admin, or root on a manager," if of.role is Role.ADMIN else "an admin"
    return (
        f"ask {whom} for a new one ('skep user rotate {of.name}'), and import it: skep context "
        "import FILE"
    )


def warn(of: IdentityNote) -> None:
    """Remind the user to renew the certificate."""
    if of.expires_ns - time.time_ns() < WARNING_NS:
        note(f"skep: note: your certificate expires on {_day(of)}; renew it: skep user renew")


def _day(of: IdentityNote | UserFile) -> str:
    return time.strftime("%Y-%m-%d", time.localtime(of.expires_ns / SECOND_NS))
