"""Tests for shell completion, including the scripts running in real shells."""

from __future__ import annotations

import os
import shlex
import socket
import subprocess
import sys
import threading
from pathlib import Path

import pytest

from skep.cli.cluster import session
from skep.cli.commands import completion
from skep.cli.completion.candidates import candidates
from skep.cli.completion.scripts import SCRIPTS
from skep.cli.main import main
from skep.cli.options import NameQueryOptions
from skep.cli.parser import command_line
from skep.errors import OperationError
from tests.support.inprocess import ADDRESSES
from tests.support.inprocess.shell import STACK, Shell

FILES = "(files)"

# A stub `skep` that records its arguments and prints a canned response.
STUB = """\
#!/bin/sh
printf '%s\\n' "$@" > asked
cat answer
echo complaint >&2
"""

BASH = """\
compopt() {{ [ "$2" = default ] && echo '{files}'; [ "$2" = nospace ] && echo '(no space)'; }}
source {script}
COMP_WORDS=(skep {words}); COMP_CWORD={count}
_skep
printf '%s\\n' "${{COMPREPLY[@]}}"
"""

ZSH = """\
compdef() {{ }}
compset() {{ [[ "$*" == '-P *=' ]] || print "compset $*" >&2; }}
compadd() {{ [[ $1 == -S ]] && print '(no space)'; print -l -- $names }}
_files() {{ print '{files}' }}
source {script}
words=(skep {words}); CURRENT={next}
_skep
"""

FISH = """\
function __fish_complete_path; echo '{files}'; end
source {script}
complete -C {line}
"""


class CompletionShell:
    """A shell that has sourced the completion script."""

    def __init__(self, name: str, directory: Path) -> None:
        self.name = name
        self.directory = directory
        self.script = directory / "script"
        self.script.write_text(SCRIPTS[name])
        stub = directory / "skep"
        stub.write_text(STUB)
        stub.chmod(0o755)

    def complete(self, response: str, *words: str) -> list[str]:
        """Return the completions for the last of the words that follow "skep"."""
        (self.directory / "answer").write_text(response)
        line = {"bash": BASH, "zsh": ZSH, "fish": FISH}[self.name].format(
            script=shlex.quote(str(self.script)),
            words=" ".join(map(shlex.quote, words)),
            count=len(words),
            next=len(words) + 1,
            line=shlex.quote(" ".join(["skep", *words])),
            files=FILES,
        )
        flags = {"bash": ["--norc"], "zsh": ["-f"], "fish": ["--no-config"]}[self.name]
        result = subprocess.run(
            [self.name, *flags, "-c", line],
            capture_output=True,
            text=True,
            timeout=60,
            cwd=self.directory,
            env={"PATH": f"{self.directory}:{os.environ['PATH']}", "HOME": str(self.directory)},
        )
        assert result.stderr == ""
        assert (self.directory / "asked").read_text().splitlines() == ["__complete", "--", *words]
        return sorted(candidate for candidate in result.stdout.splitlines() if candidate)


@pytest.fixture(
    params=[pytest.param(name, marks=pytest.mark.host(name)) for name in sorted(SCRIPTS)],
    scope="module",
)
def terminal(
    request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory
) -> CompletionShell:
    return CompletionShell(request.param, tmp_path_factory.mktemp(request.param))


def test_shell_offers_the_candidates_from_the_command(terminal: CompletionShell) -> None:
    help_text = {"bash": "", "zsh": "", "fish": "\tlist services"}[terminal.name]
    assert terminal.complete("ls\tlist services\n", "service", "") == [f"ls{help_text}"]
    assert terminal.complete("shop_db\nshop_web\n", "service", "ps", "shop_") == [
        "shop_db",
        "shop_web",
    ]
    assert terminal.complete("", "service", "ps", "x") == []


def test_shell_completes_file_names_itself(terminal: CompletionShell) -> None:
    assert terminal.complete(":files\n", "local", "up", "") == [FILES]


def test_scale_target_is_completed_without_a_trailing_space(terminal: CompletionShell) -> None:
    offered = terminal.complete("shop_web=\n", "service", "scale", "shop_w")
    assert offered == ["shop_web="] if terminal.name == "fish" else ["(no space)", "shop_web="]


def test_option_value_is_completed_after_equals_sign(terminal: CompletionShell) -> None:
    if terminal.name == "bash":
        # Bash treats the equals sign as a separate word.
        assert terminal.complete("json\ntable\n", "ls", "--format", "=") == ["json", "table"]
        assert terminal.complete("json\ntable\n", "ls", "--format", "=", "t") == ["table"]
    else:
        response = "--format=json\n--format=table\n"
        offered = terminal.complete(response, "ls", "--format=")
        prefix = "--format=" if terminal.name == "fish" else ""
        assert offered == [f"{prefix}json", f"{prefix}table"]


# -------------------------------------------------------------------------------- candidates


def complete(line: str) -> list[str]:
    """Return the candidates for the last word, with placeholders for resource names."""

    def names(kind: str, options: NameQueryOptions) -> list[str]:
        target = options.cluster or options.context or options.managers_address or ""
        service_suffix = f"-of-{options.of}" if kind == "revisions" and options.of else ""
        return (
            []
            if kind == "revisions" and not service_suffix
            else [f"{kind}{service_suffix}{target}"]
        )

    *_, word = words = line.split(" ")
    values = [
        candidate.partition("\t")[0]
        for candidate in candidates(command_line.root_parser(), words, names)
    ]
    return sorted(
        candidate for candidate in values if candidate.startswith((word.removeprefix("="), ":"))
    )


def test_commands_and_groups_are_offered() -> None:
    assert {"local", "service", "node", "context", "events"} <= set(complete(""))
    assert "__complete" not in complete("")
    assert complete("serv") == ["service"]
    expected = ["add", "demote", "inspect", "ls", "promote", "ps", "rebalance", "reboot"]
    expected += ["resolve-duplicate", "rm", "setup", "update"]
    assert complete("node ") == expected


@pytest.mark.parametrize(
    ("line", "expected"),
    [
        # Aliases are recognized.
        ("service list --no-", "--no-trunc"),
        ("service remove ", "services"),
        ("stack up -c ", ":files"),
        ("service ps list ", "services"),
        # Options and their values.
        ("service ls --no-", "--no-trunc"),
        ("service ls --format ", "json table yaml"),
        ("service ls --format = j", "json"),
        ("service ls --format=t", "--format=table"),
        ("service ls --format=table --sta", "--stale"),
        ("node update --availability d", "drain"),
        ("completion ", "bash fish zsh"),
        ("service create --update-order ", "start-first stop-first"),
        ("service update --rollback-failure-action p", "pause"),
        ("service create --restart-condition on", "on-failure"),
        ("service create --name ", ""),
        # Resource names.
        ("service ps a b ", "services"),
        ("service inspect ", "services"),
        ("service ps --format json ", "services"),
        ("service logs ", "services tasks"),
        ("service scale ", "scale"),
        ("node ps ", "nodes"),
        ("stack rm x ", "stacks"),
        ("local stop --force ", "processes"),
        ("context use ", "contexts"),
        ("service ls --context ", "contexts"),
        ("local ls --name ", "clusters"),
        # Names come from the cluster that the command line selects.
        ("service ps --cluster=lab ", "serviceslab"),
        ("service ps --cluster = lab ", "serviceslab"),
        ("service ps --context prod ", "servicesprod"),
        ("service ps --managers-address=h:1 ", "servicesh:1"),
        # Revisions of the service on the command line.
        ("service rollback web --to ", "revisions-of-web"),
        ("service rollback --to ", ""),
        ("history --cluster=lab web --from ", "project-revisionslab"),
        ("-p shop -f prod.yml logs ", "project-services"),
        ("scale ", "project-scale"),
        ("-p ", "stacks"),
        # Files, and the arguments of the service's command.
        ("local up ", ":files"),
        ("stack deploy -c ", ":files"),
        ("service create -- ls -", ":files"),
    ],
)
def test_candidates(line: str, expected: str) -> None:
    assert complete(line) == expected.split()


def test_option_candidate_includes_its_help_text() -> None:
    offered = candidates(command_line.root_parser(), ["service", "ls", "--f"], lambda *_: ())
    assert "--format\toutput format, or a template such as '{{.Name}}'" in offered


def test_aliases_are_not_offered() -> None:
    assert "list" not in complete("service ")


# ------------------------------------------------------------------------------- names


def names(kind: str, of: str | None = None) -> list[str]:
    options = NameQueryOptions(cluster=None, context=None, managers_address=None, of=of)
    return list(completion.names(kind, options))


@pytest.mark.slow
def test_resource_names_are_listed(shell: Shell) -> None:
    assert shell.skep(f"stack deploy -c {shell.file(STACK)} shop") == 0
    assert names("services") == ["shop_clock", "shop_web"]
    assert names("scale") == ["shop_clock=", "shop_web="]
    assert names("nodes") == ["m1", "w1", "w2", "w3"]
    assert names("stacks") == ["shop"]
    tasks = ["shop_clock.1", "shop_web.1", "shop_web.2", "shop_web.3"]
    assert names("tasks") == tasks
    assert names("networks") == ["ingress", "shop_default"]
    for task in tasks:
        assert shell.skep(f"service logs {task}") == 0
    assert shell.skep("service update shop_web --env-add A=1") == 0
    shell.capsys.readouterr()
    assert names("revisions", "shop_web") == ["2", "1"]
    assert names("revisions", "nope") == names("revisions") == []
    assert names("contexts") == ["default"]
    assert names("clusters") == []


def test_name_with_shell_metacharacters_is_not_offered(shell: Shell) -> None:
    shell.cluster.put(shell.cluster.node("w1"), name="$(reboot)")
    assert names("nodes") == ["m1", "w2", "w3"]


@pytest.mark.slow
@pytest.mark.parametrize(
    "words",
    [
        (),
        ("--", "service", "ps", "--cluster", "nope", ""),
        ("--", "service", "ps", "--context", "nope", ""),
        ("--", "service", "ps", "--managers-address", "nowhere", ""),
        ("--", "local", "stop", "--force", ""),
    ],
)
def test_errors_are_silent(shell: Shell, words: tuple[str, ...]) -> None:
    assert shell.skep("service create --name web -d -- serve") == 0
    assert main(["__complete", *words]) == 0
    assert shell.capsys.readouterr() == ("", "")


@pytest.mark.slow
def test_completion_does_not_wait_for_an_unresponsive_manager(tmp_path: Path) -> None:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        port = listener.getsockname()[1]
        # The timeout is generous because the interpreter can take seconds to start under load.
        result = subprocess.run(
            [
                sys.executable,
                "-m",
                "skep.cli.main",
                "__complete",
                *("--", "service", "ps", "--managers-address", f"127.0.0.1:{port}", ""),
            ],
            capture_output=True,
            timeout=60,
            env={**os.environ, "HOME": str(tmp_path)},
        )
    assert (result.returncode, result.stdout, result.stderr) == (0, b"", b"")


@pytest.mark.slow
def test_cached_names_are_offered_if_no_manager_responds(
    shell: Shell, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert shell.skep(f"stack deploy -c {shell.file(STACK)} shop") == 0
    assert names("services") == ["shop_clock", "shop_web"]
    # Expire the cache so that a manager is queried first.
    monkeypatch.setattr(completion, "FRESH_S", -1.0)
    shell.cluster.transport.down.update(ADDRESSES)
    assert names("services") == ["shop_clock", "shop_web"]
    assert names("scale") == []
    # A query that hangs is abandoned.
    monkeypatch.setattr(completion, "_query_names", lambda *_: threading.Event().wait())
    assert names("services") == ["shop_clock", "shop_web"]


def test_cached_names_of_a_removed_cluster_are_not_offered(
    shell: Shell, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(completion, "FRESH_S", -1.0)
    assert names("nodes") != []

    def raise_not_found(_: NameQueryOptions) -> None:
        raise OperationError("there is no cluster 'default'")

    monkeypatch.setattr(session, "access", raise_not_found)
    assert names("nodes") == []


@pytest.mark.slow
def test_new_names_are_offered_once_the_cache_expires(
    shell: Shell, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert names("stacks") == []
    monkeypatch.setattr(completion, "FRESH_S", -1.0)
    assert shell.skep(f"stack deploy -c {shell.file(STACK)} shop") == 0
    assert names("stacks") == ["shop"]
