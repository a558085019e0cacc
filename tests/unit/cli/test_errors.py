"""Tests for the CLI's error messages and exit codes."""

from __future__ import annotations

import re
import signal
import socket
import subprocess
import sys

import pytest

from skep.cli.commands import context
from skep.cli.main import main
from skep.cli.parser import options
from skep.discovery.local import core, home
from skep.domain.messages.joining import JoinToken
from skep.errors import CallError, Code
from skep.localcluster import cluster as local
from tests.support.inprocess import ADDRESSES, M3, Reject
from tests.support.inprocess.shell import STACK, Shell

# ------------------------------------------------------------------------------ errors


@pytest.mark.parametrize(
    ("line", "code", "message"),
    [
        ("service ps nope", 1, "service 'nope' not found"),
        (
            "service frob",
            2,
            "unknown command 'service frob'; available commands: ls, inspect, ps, logs",
        ),
        ("servce ls", 2, "unknown command 'servce'; did you mean 'skep service'; see 'skep -"),
        ("service sacle web=2", 2, "did you mean 'skep service scale'; see 'skep service --help'"),
        ("volume up", 2, "did you mean 'skep up' or"),
        ("swarm init", 2, "unknown command 'swarm'; 'skep init' creates a cluster"),
        ("service restart web.1", 2, "did you mean 'skep restart'"),
        ("service kill web.1", 2, "'skep restart TASK' replaces a task"),
        ("service ls --timeout 3", 2, "unrecognized arguments"),
        ("service rm web --timeout soon", 2, "invalid duration 'soon'"),
        ("service create --name web", 2, "add it after the options"),
        ("node ls -- x", 2, "unexpected command: -- x"),
        ("--context lab node ls", 2, "context 'lab' not found"),
        ("--context lab ps", 2, "context 'lab' not found"),
        ("--context lab version", 2, "--context does not apply to 'skep version'"),
        ("--format json node ls", 2, "'--format' must come after the command"),
        ("commit web", 2, "run 'skep build'"),
        ("logs --preview pr-1", 2, "select it with -p STACK-PREVIEW"),
        ("-p shop config", 2, "no compose.yaml found"),
        ("node --context=lab ls", 2, "'--context' must come after the command"),
        (
            "service create --nmae x -- y",
            2,
            "unrecognized arguments: --nmae; did you mean --name; see 'skep service create --help'",
        ),
        ("service create --name x --replicas 99999999999999999999 -- y", 2, "is too large"),
        ("service scale x=99999999999999999999", 2, "is too large"),
        ("service rm x --timeout 0s", 2, "--timeout must be greater than 0; use --detach"),
        ("local up --managers x", 2, "invalid value 'x': must be a non-negative integer"),
        ("local ls", 2, "cluster 'default' not found in"),
        (
            "node ls --context nope",
            2,
            "context 'nope' not found (from --context); available contexts: def",
        ),
        ("service ps nope_web.1", 1, "list the service's tasks: skep service ps nope_web"),
        ("node ls --managers-address nowhere", 2, "invalid address 'nowhere'"),
        ("local up /nowhere.yml", 2, "/nowhere.yml: No such file"),
    ],
)
def test_every_error_is_one_line(shell: Shell, line: str, code: int, message: str) -> None:
    assert shell.skep(line) == code
    assert re.fullmatch(r"skep: error: [^\n]+\n", shell.err)
    assert message in shell.err


def test_unresolvable_manager_hostname_is_reported(
    shell: Shell, monkeypatch: pytest.MonkeyPatch
) -> None:
    def resolve(*arguments: object, **keywords: object) -> str:
        raise socket.gaierror(socket.EAI_NONAME, "Name or service not known")

    monkeypatch.setattr(socket, "getaddrinfo", resolve)
    monkeypatch.setenv("SKEP_ROOT", str(shell.directory))
    token = JoinToken(root=b"r" * 32, secret=b"s" * 32).text
    assert shell.skep(f"join {token} m1.example") == 4
    assert (
        "'m1.example' to an IP address (Name or service not known); use the manager's IP"
        in shell.err
    )


def test_closed_stdout_is_not_an_error(shell: Shell, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sys, "stdout", None)
    assert main(["service", "ls"]) == 0
    sys.stdout.close()


@pytest.mark.slow
def test_missing_revision_is_not_a_usage_error(shell: Shell) -> None:
    assert shell.skep("service create --name web -- serve") == 0
    for line in (
        "service rollback web --to 99",
        "history service/web --from 1 --to 99",
        "history service/web --from 99",
    ):
        assert shell.skep(line) == 1
        assert "has no revision 99" in shell.err


@pytest.mark.slow
@pytest.mark.parametrize(
    ("command", "has_hint"),
    [("nginx", True), ("docker.io/my/app:1.2", True), ("nginx -g", False), ("./nginx", False)],
)
def test_hint_when_the_command_looks_like_an_image(
    shell: Shell, command: str, has_hint: bool
) -> None:
    error = f'executable "{command}" not found on this node'
    shell.cluster.agents.script("web", Reject(error))
    assert shell.skep(f"service create --name web --timeout 2s -- {command}") == 3
    hint = (
        f"if '{command}' is an image, note that the process engine runs commands, not images; for "
        "example: skep service update web -- python3 -m http.server\n"
    )
    assert (hint in shell.err) == has_hint
    shell.skep("node update w1 w2 w3 --availability pause")
    assert shell.skep("service update web --env-add A=1 --timeout 2s") == 3
    assert "is an image" not in shell.err


@pytest.mark.slow
def test_duplicate_service_name_is_rejected(shell: Shell) -> None:
    shell.skep("service create --name web -- serve")
    assert shell.skep("service create --name web -- serve") == 5
    assert "already" in shell.err


@pytest.mark.slow
def test_unreachable_managers_exit_with_code_4(shell: Shell) -> None:
    shell.cluster.transport.down = set(ADDRESSES)
    assert shell.skep("node ls") == 4
    assert "check that the managers are running with 'skep local ls'" in shell.err
    assert "systemctl status skep-manager" in shell.err


def test_reachable_managers_without_a_leader_suggest_cluster_status(shell: Shell) -> None:
    reason = "the disk of manager m1 is nearly full"
    shell.cluster.transport.leaderless = dict.fromkeys(
        ADDRESSES, CallError(Code.UNAVAILABLE, reason)
    )
    assert shell.skep("service rm web") == 4
    assert f"{reason}; check the managers with 'skep cluster status'" in shell.err


def test_missing_stack_file_is_reported_before_unreachable_managers(shell: Shell) -> None:
    shell.cluster.transport.down = set(ADDRESSES)
    assert shell.skep("stack deploy -c no-such.yml") == 2
    assert "no-such.yml: No such file or directory" in shell.err


def test_stale_reads_work_without_a_quorum(shell: Shell) -> None:
    shell.skep("service create --name web -- serve")
    shell.skep(f"stack deploy -d -c {shell.file(STACK)}")
    no_leader = CallError(Code.UNAVAILABLE, "the cluster currently has no leader")
    shell.cluster.transport.down = set(ADDRESSES[:2])
    shell.cluster.transport.leaderless = {M3: no_leader}
    for line in ("node ls", "service ls", "service ps web", "stack ls"):
        assert shell.skep(line) == 4
        assert f"{M3} is reachable, but the cluster currently has no leader; 2 of 3" in shell.err
        assert shell.err.endswith("; use --stale to read possibly outdated data\n")
        assert shell.skep(f"{line} --stale") == 0
        assert len(shell.out.splitlines()) > 1
        assert (
            shell.err == "skep: note: this data comes from a single manager and may be outdated\n"
        )
    assert shell.skep("service rm web --stale") == 2


def test_missing_cluster_suggests_skep_up(shell: Shell, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("SKEP_ADDRESS")
    assert shell.skep("node ls") == 2
    assert "there are no local clusters; start one with 'skep local up'" in shell.err
    assert shell.skep("local down") == 0
    assert "nothing to stop" in shell.out


def test_unknown_cluster_error_lists_the_existing_clusters(
    shell: Shell, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delenv("SKEP_ADDRESS")
    for name in ("lab", "demo"):
        with local.open_cluster(home.Home(name), core.ClusterOptions(1, 0)):
            pass
    assert shell.skep("node ls --cluster nope") == 2
    assert "use --cluster demo or --cluster lab; start one with 'skep local up'" in shell.err


def test_docker_host_uses_the_cli_identity(shell: Shell, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("SKEP_ADDRESS")
    monkeypatch.setattr(context, "_is_listening", lambda at: True)
    cluster_home = home.Home("lab")
    with local.open_cluster(cluster_home, core.ClusterOptions(1, 0)) as plan:
        managers = ",".join(plan.control_addresses())
    assert shell.skep(f"context show --format docker-host --managers-address {managers}") == 0
    assert shell.err.endswith(f"DOCKER_CERT_PATH={cluster_home.identity}\n")


def test_local_cluster_with_stopped_managers_fails_immediately(
    shell: Shell, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delenv("SKEP_ADDRESS")
    with local.open_cluster(home.Home("default"), core.ClusterOptions(2, 0)):
        pass
    assert shell.skep("node ls") == 4
    assert shell.err.endswith("is running; start the managers with: skep local start m1 m2\n")
    assert shell.skep("local ls") == 0
    assert [line.split()[1] for line in shell.out.splitlines()[1:]] == ["stopped", "stopped"]
    assert shell.skep("local stop --force m1") == 1
    assert "m1: not running; start it with 'skep local start'" in shell.err


def test_internal_error_is_one_line(shell: Shell, monkeypatch: pytest.MonkeyPatch) -> None:
    def broken(options: object) -> None:
        raise ZeroDivisionError("oops\nmore")

    monkeypatch.setattr("skep.cli.commands.version.show", broken)
    assert shell.skep("version") == 1
    assert shell.err.startswith("skep: error: internal error: ZeroDivisionError: oops more;")


def test_ctrl_c_exits_without_a_traceback(shell: Shell, monkeypatch: pytest.MonkeyPatch) -> None:
    def interrupted(options: object) -> None:
        raise KeyboardInterrupt

    monkeypatch.setattr("skep.cli.commands.version.show", interrupted)
    assert shell.skep("version") == 130
    assert shell.err == "skep: error: interrupted\n"


@pytest.mark.parametrize(
    ("line", "method", "note"),
    [
        ("service ls", "ListServices", ""),
        (
            "network create shop",
            "CreateNetwork",
            "; the cluster will continue to process the request",
        ),
    ],
)
def test_ctrl_c_mentions_the_cluster_only_after_a_write(
    shell: Shell, line: str, method: str, note: str
) -> None:
    shell.cluster.transport.before(method, lambda: signal.raise_signal(signal.SIGINT))
    assert shell.skep(line) == 130
    assert shell.err == f"skep: error: interrupted{note}\n"


# ---------------------------------------------------------------------------- miscellaneous


@pytest.mark.parametrize(
    ("text", "expected"), [("90", 90), ("1.5m", 90), ("1m30s", 90), ("500ms", 0.5), ("0", 0)]
)
def test_timeout_parsing(text: str, expected: float) -> None:
    assert options.seconds(text) == expected


def test_version_flag_matches_the_version_command(shell: Shell) -> None:
    assert shell.skep("version") == 0
    expected = shell.out
    assert shell.skep("--version") == 0
    assert shell.out == expected


def test_version_does_not_import_slow_modules() -> None:
    script = (
        "import sys; from skep.cli.main import main; main(['version']); "
        "print([m for m in ('grpc', 'yaml', 'google.protobuf') if m in sys.modules])"
    )
    result = subprocess.run(
        [sys.executable, "-c", script], capture_output=True, text=True, check=True, timeout=60
    )
    assert re.fullmatch(r"skep \d+\.\d+\.\d+\n\[\]\n", result.stdout)


@pytest.mark.slow
def test_non_ascii_output_is_escaped_on_an_ascii_terminal() -> None:
    script = (
        "import sys; from skep.cli.terminal import output; from skep.cli.commands import version; "
        "from skep.cli.main import main; "
        "version.show = lambda options: output.write({'a': 'wei\xdf'}, shape=sys.argv[1]); "
        "main(['version']); sys.exit(main(['\xdf']))"
    )
    for output_format, expected in (
        ("yaml", 'a: "wei\\xDF"\n'),
        ("json", '{\n  "a": "wei\\u00df"\n}\n'),
    ):
        result = subprocess.run(
            [sys.executable, "-c", script, output_format],
            capture_output=True,
            text=True,
            timeout=60,
            env={"LC_ALL": "C", "PYTHONIOENCODING": "ascii"},
        )
        assert result.stdout == expected
        assert "unknown command '\\xdf'" in result.stderr


def test_broken_pipe_is_not_an_error() -> None:
    command = f"{sys.executable} -m skep.cli.main --help | head -1; echo ${{PIPESTATUS[0]}}"
    result = subprocess.run(
        ["bash", "-c", command], capture_output=True, text=True, check=True, timeout=60
    )
    assert result.stderr == ""


@pytest.mark.slow
def test_reading_commands_do_not_import_checks_or_the_manager() -> None:
    script = (
        "import sys, skep.cli.commands.service, skep.cli.commands.volume; "
        "slow = 'skep.domain.checks', 'skep.domain.undo', 'skep.manager'; "
        "print([m for m in slow if m in sys.modules])"
    )
    result = subprocess.run(
        [sys.executable, "-c", script], capture_output=True, text=True, check=True, timeout=60
    )
    assert result.stdout == "[]\n"


@pytest.mark.slow
def test_a_deploy_does_not_import_what_it_rarely_needs() -> None:
    rare = (
        *("cronsim", "dataclasses", "difflib", "shutil", "zoneinfo", "google.protobuf"),
        "skep.manager",
        *("skep.api.budgets", "skep.domain.messages.session", "skep.domain.messages.execution"),
        *("skep.domain.rows.operations", "skep.explain.services", "skep.client.streams"),
    )
    script = (
        "import asyncio, sys; unavoidable = set(sys.modules); "
        "import skep.cli.commands.stack, skep.client.volumes, skep.client.adapters.grpc; "
        f"print([name for name in {rare} if name in sys.modules.keys() - unavoidable])"
    )
    result = subprocess.run(
        [sys.executable, "-c", script], capture_output=True, text=True, check=True, timeout=60
    )
    assert result.stdout == "[]\n"


def test_the_process_exits_after_its_handlers_with_all_output() -> None:
    script = (
        "import atexit, sys; from skep.cli import main; "
        "main._run = lambda words: atexit.register(print, 'last', end='') and 7; "
        "sys.exit(main.main())"
    )
    result = subprocess.run(
        [sys.executable, "-c", script], capture_output=True, text=True, check=False, timeout=60
    )
    assert (result.returncode, result.stdout, result.stderr) == (7, "last", "")
