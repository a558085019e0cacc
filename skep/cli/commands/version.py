"""`skep version`."""

from __future__ import annotations

from skep import __version__
from skep.cli.options import Options


def show(options: Options) -> None:
    """Print the CLI version."""
    print(f"skep {__version__}")
