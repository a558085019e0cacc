"""Helpers for building stack files from text and loading them."""

from __future__ import annotations

import errno
import textwrap
from dataclasses import dataclass

import pytest
from hypothesis import settings

from skep.domain.spec.service import ServiceSpec, StackSpec
from skep.explain.stackerrors import locate
from skep.stackfile import ParsedStack, ReadOptions, StackFileError, StackText, read
from skep.stackfile.warnings import Impact, StackWarning, Warn

# Use fewer examples than elsewhere: each is a complete file that is written or read several times.
whole_files = settings(max_examples=settings().max_examples // 3)


class FakeFiles(dict[str, bytes]):
    """Contents of the files that a stack file refers to, by path."""

    def __missing__(self, path: str) -> bytes:
        raise FileNotFoundError(errno.ENOENT, "No such file or directory", path)


REFERENCED_FILES = FakeFiles(
    {
        "/srv/site.conf": b"listen 80;\n",
        "/srv/web.env": b"A=1\nB=$A-2 # two\n",
        "/srv/more.env": b"B='3'\nexport C=${HOME}\n",
        "/srv/names.env": b"A\nB=2\n",
        "/srv/raw.env": b"# no comment\nD=$A 'x'\n",
        "/srv/labels": b"com.example.a=b\n",
        "/srv/seccomp.json": b'{"defaultAction": "SCMP_ACT_ALLOW"}',
        "/srv/empty": b"",
        "/srv/latin1": b"\xff",
        "/srv/large": b"x" * (1000 * 1024 + 1),
    }
)


@dataclass(frozen=True)
class LoadedStack:
    """A loaded stack and the warnings about its files."""

    spec: StackSpec
    warnings: tuple[str, ...]
    read: ParsedStack
    notes: tuple[str, ...] = ()

    @property
    def only(self) -> ServiceSpec:
        """The stack's only service."""
        (service,) = self.spec.services
        return service


def append_text(lines: list[str]) -> Warn:
    """Return a function that appends the text of each warning or note to `lines`."""
    return lambda warning: lines.append(str(warning))


def texts(*files: str) -> list[StackText]:
    """Return the texts as stack files named a.yml, b.yml and so on."""
    return [
        StackText(f"{'abcdefgh'[number]}.yml", textwrap.dedent(text))
        for number, text in enumerate(files)
    ]


def load(*files: str, **environ: str) -> LoadedStack:
    """Merge the files and return the resulting stack."""
    warnings: list[StackWarning] = []
    options = ReadOptions(
        environ,
        name="shop",
        directory="/srv",
        warn=warnings.append,
        open=REFERENCED_FILES.__getitem__,
    )
    parsed = read(texts(*files), options)
    notes = tuple(str(item) for item in warnings if item.impact is Impact.NONE)
    lines = tuple(str(item) for item in warnings if item.impact is not Impact.NONE)
    return LoadedStack(parsed.spec, lines, parsed, notes)


def load_errors(*files: str, **environ: str) -> list[str]:
    """Load files that are expected to be invalid, and return all error messages."""
    with pytest.raises(StackFileError) as caught:
        load(*files, **environ)
    lines = [str(caught.value), *caught.value.additional_errors]
    assert not any("\n" in line for line in lines)
    return lines


def with_file_location(message: str, field: str, stack: ParsedStack) -> str:
    """Return a manager's error as it is displayed."""
    text, location = locate(message, field, stack)
    return f"{location}: {text}" if location else text


def container(*lines: str, top: str = "") -> str:
    """Return a file with one container service. `lines` start at line 5, column 5."""
    return (
        "x-engine: docker\n"
        + service(*lines, command="image: nginx:1")
        + ("\n" + textwrap.dedent(top) if top else "")
    )


def service(*lines: str, name: str = "a", command: str = "command: x") -> str:
    """Return a file with one service. `lines` start at line 4, column 5."""
    return "\n".join(["services:", f"  {name}:", *(f"    {line}" for line in (command, *lines))])


def aliases_by_service(*files: str) -> dict[str, dict[str, tuple[str, ...]]]:
    """Return each service's aliases per network, keyed by the service's short name."""
    return {
        spec.name.removeprefix("shop_"): {use.network: use.aliases for use in spec.task.networks}
        for spec in load(*files).spec.services
    }
