"""Applies a change of the node's role: `python -m skep.worker.role manager|worker`.

The agent runs this in a separate process after the node is promoted or demoted.
"""

from __future__ import annotations

import sys

from skep.discovery.layout import MANAGER, this_machine
from skep.nodesetup import host
from skep.nodesetup.manager import become_manager, remove_manager


def main(role: str) -> int:
    """Set up and start this machine's manager, or stop and remove it. Returns the exit code."""
    machine = this_machine()
    try:
        with host.locked(machine):
            if role == "manager":
                become_manager(machine)
                host.start(machine, MANAGER)
            elif machine.config_file(MANAGER).exists():
                remove_manager(machine)
    except Exception as error:
        # The agent logs the last line, and retries.
        print(error, file=sys.stderr)
        return 1
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1]))
