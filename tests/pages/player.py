"""Runs a documentation page: saves its files, runs its commands in order, and compares their output
with the output on the page.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field

from tests.pages import text
from tests.pages.shell import CTRL_C, CommandResult, KeyInput, Shell

WITHIN_S = 420.0
# Keyboard input for commands that prompt or run until interrupted. The first matching pattern wins.
DEFAULT_INPUTS = (
    (r"^skep top(?!.*--once)", (KeyInput("converged", "q"),)),
    (r"^skep ui(?!.*--link)", (KeyInput("http", CTRL_C),)),
    (r"^skep (service |stack )?logs\b.* (-f|--follow)\b", (KeyInput("\n", CTRL_C),)),
    (r"^skep (events$|audit .*--follow)", (KeyInput("\n", CTRL_C),)),
    (r"^skep exec (-it|-p \S+) \S+ sh$", (KeyInput("#", "exit\n"),)),
    (
        r"^skep cluster export (?!.*--key-file)",
        (KeyInput("assphrase", "correct horse\n"), KeyInput("Confirm", "correct horse\n")),
    ),
    (r"^skep down .*(-v|--volumes)\b", (KeyInput("?", "y\n"),)),
    (r"^skep (volume rm|stack rm --volumes) (?!.*--force)", (KeyInput("?", "y\n"),)),
)
# Parts of the output that vary between runs: numbers and IDs.
_ID = re.compile(r"\b[a-z0-9]{12,}\b")
_SIZE = re.compile(r"\d+(?:\.\d+)? [KMG]?i?B\b")
_AGO = re.compile(r"\d+ \w+ ago")
_NUMBER = re.compile(r"\d+(?:[.,:]\d+)*")


@dataclass(frozen=True)
class Scene:
    """The setup that a page assumes.

    Keys that select a step are a whole command, a prefix followed by an asterisk, or `file N` for
    the page's Nth stack file, counting from 1.
    """

    first: str = ""
    """Commands to run before the page."""
    last: str = ""
    """Commands to run after the page."""
    files: Mapping[str, str] = field(default_factory=dict)
    """Files to create in the working directory."""
    before: Mapping[str, str] = field(default_factory=dict)
    """Commands to run before a step."""
    names: Mapping[str, str] = field(default_factory=dict)
    """Replacements that adapt names on the page to the test machines."""
    inputs: Mapping[str, tuple[KeyInput, ...]] = field(default_factory=dict)
    """Keyboard input for a command."""
    codes: Mapping[str, int] = field(default_factory=dict)
    """Expected exit codes that the page's comments do not state."""
    elsewhere: Mapping[str, tuple[str, ...]] = field(default_factory=dict)
    """The machines on which to run a command, instead of the default one."""
    # Whether the stack files are independent examples, each replacing the previous one.
    has_independent_stacks: bool = False


def find_key(table: Mapping[str, object], command: str) -> str | None:
    """Return the key that matches a command exactly, or else by the longest prefix."""
    if command in table:
        return command
    prefixes = [key for key in table if key[-1] == "*" and command.startswith(key[:-1])]
    return max(prefixes, key=len, default=None)


def deploys(steps: Sequence[text.Step]) -> bool:
    """Return whether the page has a deploy command before its next stack file."""
    for step in steps:
        if isinstance(step, text.StackFile):
            return False
        if isinstance(step, text.Command) and re.match(r"skep (up\b|(stack )?deploy)", step.text):
            return True
    return False


class Player:
    """Runs the steps of a page. `shell_of` opens a shell on another machine."""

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
        """Run all steps, recording failures in `problems` and continuing after them."""
        # Otherwise output would be buffered, unlike on a terminal.
        self._shell.run("export PYTHONUNBUFFERED=1")
        for name, content in self._scene.files.items():
            self._shell.write(name, content)
        self.prepare(self._scene.first)
        steps = [
            step
            for step in steps
            if not (isinstance(step, text.Command) and self._is_left_out(step.text))
        ]
        for number, step in enumerate(steps, 1):
            if isinstance(step, text.StackFile):
                self._save(step, is_deployed=not deploys(steps[number:]))
            elif isinstance(step, text.Command):
                self._run(step)
        self.prepare(self._scene.last)

    def prepare(self, script: str) -> None:
        """Run setup commands, one per line. Raises AssertionError if one fails."""
        for line in script.strip().splitlines():
            result = self._shell.run(self._adapt_command(line.strip()), WITHIN_S)
            assert result.code == 0, f"{line}\n{result.output}"

    def _save(self, step: text.StackFile, *, is_deployed: bool) -> None:
        self._files += 1
        if self._is_left_out(f"file {self._files}"):
            return
        if self._stack and self._scene.has_independent_stacks:
            self._shell.run(f"skep stack rm --volumes --force {self._stack}", WITHIN_S)
        named = re.search(r"^name: *(\S+)", step.text, re.MULTILINE)
        self._stack = named[1] if named else "shop"
        self._prepare_for(f"file {self._files}")
        self._shell.write(step.name, self._replace_names(step.text))
        if is_deployed:
            result = self._shell.run(f"skep stack deploy -c {step.name} {self._stack}", WITHIN_S)
            self._check(step.line, f"the stack file\n{step.text}", result, 0)

    def _run(self, step: text.Command) -> None:
        self._prepare_for(step.text)
        code = re.search(r"exit code (\d+)", step.comment)
        code_key = self._key("codes", step.text)
        expected = self._scene.codes[code_key] if code_key else int(code[1]) if code else 0
        machines_key = self._key("elsewhere", step.text)
        for shell in (
            map(self._shell_of, self._scene.elsewhere[machines_key])
            if machines_key
            else (self._shell,)
        ):
            command = self._adapt_command(step.text)
            if inputs := self._get_inputs(step.text):
                result = shell.type(command, *inputs, within_s=WITHIN_S)
            else:
                result = shell.run(command, WITHIN_S)
            self._tokens += re.findall(r"SKEP-1-\S+", result.output)
            self._check(step.line, command, result, expected)
            if missing := find_missing_line(step.shown, result.output):
                self._add_problem(
                    step.line, command, result, f"expected output not found: {missing!r}"
                )

    def _get_inputs(self, command: str) -> tuple[KeyInput, ...]:
        if key := self._key("inputs", command):
            return self._scene.inputs[key]
        return next((keys for pattern, keys in DEFAULT_INPUTS if re.search(pattern, command)), ())

    def _prepare_for(self, command: str) -> None:
        if key := self._key("before", command):
            self.prepare(self._scene.before[key])

    def unused(self) -> set[str]:
        """Return scene entries that matched no command, which means that the page has changed."""
        tables = ("before", "inputs", "codes", "elsewhere")
        keys = {f"{table}: {key}" for table in tables for key in getattr(self._scene, table)}
        return keys - self.used

    def _key(self, table: str, command: str) -> str | None:
        key = find_key(getattr(self._scene, table), command)
        if key is not None:
            self.used.add(f"{table}: {key}")
        return key

    def _replace_names(self, content: str) -> str:
        for name, replacement in self._scene.names.items():
            content = content.replace(name, replacement)
        return content

    def _adapt_command(self, command: str) -> str:
        command = self._replace_names(command)
        command = command.replace("SKEP-1-...", self._tokens[-1])
        # A CI pipeline's script stops at its first error.
        return f"(set -e\n{command}\n)" if "\n" in command else command

    def _check(self, line: int, command: str, result: CommandResult, expected: int) -> None:
        if result.code != expected:
            self._add_problem(
                line, command, result, f"exit code {result.code}, expected {expected}"
            )

    def _add_problem(self, line: int, command: str, result: CommandResult, problem: str) -> None:
        self.problems.append(f"line {line}: {command}\n  {problem}\n{result.output[-3000:]}\n")


def find_missing_line(shown: tuple[str, ...], output: str) -> str:
    """Return the first line of `shown` that does not appear, in order, in the output, or "".

    Numbers, IDs and column widths may differ, and `...` matches anything.
    """
    printed = iter([_normalize(line) for line in output.splitlines()])
    for line in shown:
        if line == "...":
            continue
        pattern = re.compile(".*".join(map(re.escape, _normalize(line).split("..."))))
        if not any(pattern.search(candidate) for candidate in printed):
            return line
    return ""


def _normalize(line: str) -> str:
    for pattern, replacement in ((_ID, "ID"), (_SIZE, "SIZE"), (_AGO, "ago"), (_NUMBER, "0")):
        line = pattern.sub(replacement, line)
    return " ".join(line.split())
