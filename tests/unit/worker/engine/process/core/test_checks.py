from __future__ import annotations

import pytest

from skep.domain.signals import parse_signal, signal_name
from skep.domain.spec.service import HealthCheck, RunSpec, ServiceSpec, TaskSpec
from skep.errors import Rejected
from skep.worker.engine.process.core.checks import check_spec


@pytest.mark.parametrize(
    ("run", "field", "message"),
    [
        (RunSpec(), "command", 'engine "process" requires `command`'),
        (RunSpec(command=("", "x")), "command", 'engine "process" requires `command`'),
        (RunSpec(image="nginx"), "image", 'engine "process" .* image "nginx".* container `engine`'),
        (RunSpec(command=("a", "b\0")), "command", "NUL byte"),
        (RunSpec(args=("b\0",)), "args", "NUL byte"),
        (RunSpec(command=("a",), env=(("A=B", ""),)), "env", '"A=B"'),
        (RunSpec(command=("a",), env=(("A", "\0"),)), "env", "NUL byte"),
        (RunSpec(command=("a",), user="\0"), "user", "NUL byte"),
        (RunSpec(command=("a",), working_dir="srv"), "working_dir", "must start with /"),
        (
            RunSpec(command=("a",), stop_signal="SIGNOPE"),
            "stop_signal",
            '"SIGNOPE"; use a signal such as SIGTERM',
        ),
        (
            RunSpec(command=("a",), health=HealthCheck(test=("CMD", "\0"))),
            "health.test",
            "NUL byte",
        ),
        (RunSpec(command=("a", "{{.X}}")), "command[1]", "unknown template at character 1"),
    ],
)
def test_invalid_specs_are_rejected(run: RunSpec, field: str, message: str) -> None:
    with pytest.raises(Rejected, match=message) as caught:
        check_spec(ServiceSpec(name="web", task=TaskSpec(run=run)))
    assert caught.value.field == f"spec.task.run.{field}"


def test_image_is_allowed_when_command_is_set() -> None:
    run = RunSpec(image="shop:1.0", command=("serve",), args=("-v",), working_dir="/srv")
    check_spec(ServiceSpec(name="web", task=TaskSpec(run=run)))


@pytest.mark.parametrize(
    ("text", "number"),
    [
        ("SIGTERM", 15),
        ("term", 15),
        ("2", 2),
        ("SIGRTMIN+3", 37),
        ("SIGRTMIN", 34),
        ("SIGQUIT", 3),
    ],
)
def test_signals_by_name(text: str, number: int) -> None:
    assert parse_signal(text, "f") == number


@pytest.mark.parametrize("text", ["", "0", "65", "SIGRTMIN+99", "SIGTERM+1", "-1", "SIGRTMIN+x"])
def test_unknown_signals_are_rejected(text: str) -> None:
    with pytest.raises(Rejected):
        parse_signal(text, "f")


def test_names_of_signals() -> None:
    assert [signal_name(n) for n in (9, 37, 99)] == ["SIGKILL", "SIGRTMIN+3", "99"]
