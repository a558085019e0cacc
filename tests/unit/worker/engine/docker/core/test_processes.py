"""Tests for validating the ps options of `docker top`."""

from __future__ import annotations

import pytest

from skep.worker.engine.docker.core.processes import DEFAULT_PS_ARGS, validate_ps_args


@pytest.mark.parametrize(
    "options",
    [
        DEFAULT_PS_ARGS,
        "aux",
        "auxww",
        "-efL",
        "-o pid,comm",
        "-eo pid,user,args",
        "-e -o pid,%cpu",
        "axo pid",
    ],
)
def test_options_with_leading_pid_column_are_allowed(options: str) -> None:
    assert validate_ps_args(options) == ""


@pytest.mark.parametrize(
    "options",
    [
        "",
        "e",
        "auxe",
        "-o user,pid",
        "-o pid=NUMBER",
        "-o pid,pid",
        "-o pid,environ",
        "--info",
        "-ef\n",
        "-ef 1",
    ],
)
def test_options_that_could_leak_processes_or_secrets_are_rejected(options: str) -> None:
    assert "ps_args" in validate_ps_args(options)
