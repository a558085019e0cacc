"""The agent does not load the messages of APIs that it never calls."""

from __future__ import annotations

import subprocess
import sys

import pytest

SCRIPT = """
import sys
import skep.worker.main, skep.worker.engine.docker.adapters.engine

assert not {"skep.domain.messages.control", "skep.domain.messages.endpoints"} & sys.modules.keys()
"""


@pytest.mark.slow
def test_agent_does_not_import_the_control_api() -> None:
    subprocess.run((sys.executable, "-c", SCRIPT), check=True)
