"""Forwards to `skep.worker.role`.

After the package is upgraded, a 0.2.0 agent that has not restarted yet still runs
`python -m skep.cli.machine.main` when its node's role changes.
"""

from __future__ import annotations

import sys

from skep.worker.role import main

if __name__ == "__main__":
    sys.exit(main(sys.argv[1]))
