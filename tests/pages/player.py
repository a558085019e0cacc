"""Follows a page: saves its files, runs its commands in their order, and compares what they print
with what the page shows."""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field

from tests.pages import text
from tests.pages.shell import CTRL_C, Done, Shell, Typed

WITHIN_S = 420.0
# What readers do at commands that go on, or that ask. Patterns of commands, the first that fits.
HABITS = (
    (r"^skep top(?!.*--once)", (Typed("converged", "q"),)),
    (r"^skep ui(?!.*--link)", (Typed("http", CTRL_C),)),
    (r"^skep (service |stack )?logs\b.* (-f|--follow)\b", (Typed("\n", CTRL_C),)),
    (r"^skep (events$|audit .*--follow)", (Typed("\n", CTRL_C),)),
    (r"^skep exec -it \S+ sh$", (Typed("#", "exit\n"),)),
    (
        r"^skep cluster backup (?!.*--passphrase-file)",
        (Typed("assphrase", "correct horse\n"), Typed("gain", "correct horse\n")),
    ),
    (r"^skep (volume rm|stack rm --volumes) (?!.*--force)", (Typed("?", "y\n"),)),
)
# Parts of a page that differ each time: numbers, and ids.
_ID = re.compile(r"\b[a-z0-9]{12,}\b")
_SIZE = re.compile(r"\d+(?:\.\d+)? [KMG]?i?B\b")
_AGO = re.compile(r"\d+ \w+ ago")
_NUMBER = re.compile(r"\d+(?:[.,:]\d+)*")


@dataclass(frozen=True)
class Scene:
    """What the reader of a page has, beside the page.

    `names` replaces names in the page by those of the test's machines. `files` are in the reader's
    folder. `first` is run before the page, `last` after it, and each of `before` before this
    command. `answers` are key presses, and `codes` exit codes that the page's comments don't name.
    Commands in `elsewhere` run on these machines. Keys are commands, or their beginnings with a
    star, and `file N` for the page's stack files from 1 on.
    """

    first: str = ""
    last: str = ""
    files: Mapping[str, str] = field(default_factory=dict)
    before: Mapping[str, str] = field(default_factory=dict)
    names: Mapping[str, str] = field(default_factory=dict)
    answers: Mapping[str, tuple[Typed, ...]] = field(default_factory=dict)
    codes: Mapping[str, int] = field(default_factory=dict)
    elsewhere: Mapping[str, tuple[str, ...]] = field(default_factory=dict)
    # Whether its stack files are examples of their own, each of which replaces the one before.
    is_apart: bool = False


def found(table: Mapping[str, object], command: str) -> str | None:
    """The key for a command: the whole command, or its beginning and a star."""
    if command in table:
        return command
    begins = [each for each in table if each[-1] == "*" and command.startswith(each[:-1])]
    return max(begins, key=len, default=None)


def deploys(steps: Sequence[text.Step]) -> bool:
    """Whether the page itself deploys a stack file, before it shows the next one."""
    for step in steps:
        if isinstance(step, text.StackFile):
            return False
        if isinstance(step, text.Command) and re.match("skep (stack )?deploy", step.text):
            return True
    return False


class Player:
    """One reader. `shell_of` opens a shell on another machine."""

    def __init__(
        self,
        scene: Scene,
        shell: Shell,
        is_left_out: Callable[[str], bool],
        shell_of: Callable[[str], Shell] = lambda name: Shell(),
    ) -> None:
        self.problems: list[str] = []
        self.used: set[str] = set()
        self._scene, self._shell, self._is_left_out = scene, shell, is_left_out
        self._shell_of = shell_of
        self._stack, self._files = "", 0
        self._tokens = ["SKEP-1-..."]

    def play(self, steps: list[text.Step]) -> None:
        """Follow all steps. What goes wrong is added to `problems`, and the reader goes on."""
        # Else what it prints would come later than on a terminal.
        self._shell.run("export PYTHONUNBUFFERED=1")
        for name, content in self._scene.files.items():
            self._shell.write(name, content)
        self.prepare(self._scene.first)
        for number, step in enumerate(steps, 1):
            if isinstance(step, text.StackFile):
                self._save(step, is_deployed=not deploys(steps[number:]))
            elif isinstance(step, text.Command) and not self._is_left_out(step.text):
                self._run(step)
        self.prepare(self._scene.last)

    def prepare(self, script: str) -> None:
        """Run what the page takes for granted, a command on each line. Raises AssertionError if one
        fails."""
        for line in script.strip().splitlines():
            done = self._shell.run(self._named(line.strip()), WITHIN_S)
            assert done.code == 0, f"{line}\n{done.output}"

    def _save(self, step: text.StackFile, *, is_deployed: bool) -> None:
        self._files += 1
        if self._is_left_out(f"file {self._files}"):
            return
        if self._stack and self._scene.is_apart:
            self._shell.run(f"skep stack rm --volumes --force {self._stack}", WITHIN_S)
        named = re.search(r"^name: *(\S+)", step.text, re.MULTILINE)
        self._stack = named[1] if named else "shop"
        self._prepare_for(f"file {self._files}")
        self._shell.write(step.name, self._renamed(step.text))
        if is_deployed:
            done = self._shell.run(f"skep deploy -c {step.name} {self._stack}", WITHIN_S)
            self._check(step.line, f"the stack file\n{step.text}", done, 0)

    def _run(self, step: text.Command) -> None:
        self._prepare_for(step.text)
        code = re.search(r"exit code (\d+)", step.comment)
        other = self._key("codes", step.text)
        wanted = self._scene.codes[other] if other else int(code[1]) if code else 0
        place = self._key("elsewhere", step.text)
        for shell in map(self._shell_of, self._scene.elsewhere[place]) if place else (self._shell,):
            command = self._named(step.text)
            if answers := self._answers(step.text):
                done = shell.type(command, *answers, within_s=WITHIN_S)
            else:
                done = shell.run(command, WITHIN_S)
            self._tokens += re.findall(r"SKEP-1-\S+", done.output)
            self._check(step.line, command, done, wanted)
            if missing := not_printed(step.shown, done.output):
                self._add(step.line, command, done, f"the page shows {missing!r}")

    def _answers(self, command: str) -> tuple[Typed, ...]:
        if key := self._key("answers", command):
            return self._scene.answers[key]
        return next((keys for pattern, keys in HABITS if re.search(pattern, command)), ())

    def _prepare_for(self, command: str) -> None:
        if key := self._key("before", command):
            self.prepare(self._scene.before[key])

    def unused(self) -> set[str]:
        """Entries of the scene that no command had: the page has changed."""
        tables = ("before", "answers", "codes", "elsewhere")
        keys = {f"{table}: {key}" for table in tables for key in getattr(self._scene, table)}
        return keys - self.used

    def _key(self, table: str, command: str) -> str | None:
        key = found(getattr(self._scene, table), command)
        if key is not None:
            self.used.add(f"{table}: {key}")
        return key

    def _renamed(self, content: str) -> str:
        for name, own in self._scene.names.items():
            content = content.replace(name, own)
        return content

    def _named(self, command: str) -> str:
        command = self._renamed(command)
        command = command.replace("SKEP-1-...", self._tokens[-1])
        # A script of a pipeline ends at its first error.
        return f"(set -e\n{command}\n)" if "\n" in command else command

    def _check(self, line: int, command: str, done: Done, wanted: int) -> None:
        if done.code != wanted:
            self._add(line, command, done, f"exit code {done.code}, and not {wanted}")

    def _add(self, line: int, command: str, done: Done, what: str) -> None:
        self.problems.append(f"line {line}: {command}\n  {what}\n{done.output[-3000:]}\n")


def not_printed(shown: tuple[str, ...], output: str) -> str:
    """The first line that a page shows, and that isn't printed after those before it; "" if all
    are. Numbers, ids and the width of columns may differ, and `...` stands for anything."""
    printed = iter([_plain(line) for line in output.splitlines()])
    for line in shown:
        if line == "...":
            continue
        pattern = re.compile(".*".join(map(re.escape, _plain(line).split("..."))))
        if not any(pattern.search(each) for each in printed):
            return line
    return ""


def _plain(line: str) -> str:
    for pattern, instead in ((_ID, "ID"), (_SIZE, "SIZE"), (_AGO, "ago"), (_NUMBER, "0")):
        line = pattern.sub(instead, line)
    return " ".join(line.split())
