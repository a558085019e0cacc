"""Adds or removes this machine's manager: `python -m skep.cli.machine.main manager|worker`.

The agent runs it when the node's role changes.
"""

from __future__ import annotations

import sys

from skep.cli.errors import as_failure
from skep.discovery.layout import MANAGER, this_machine
from skep.machine import host, membership


def main(role: str) -> int:
    """Returns the exit status."""
    of = this_machine()
    try:
        with host.locked(of):
            if role == "manager":
                membership.become_manager(of)
                host.start(of, MANAGER)
            elif of.file(MANAGER).exists():
                membership.drop_manager(of)
    except Exception as error:
        print(as_failure(error) or error, file=sys.stderr)
        return 1
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1]))
