from __future__ import annotations

import shlex

import pytest

from skep.domain.base import decoder, encode, replace
from skep.domain.rows.problems import ProblemCode
from skep.domain.spec.service import Resources
from skep.worker.engine.core.exits import describe_exit
from skep.worker.engine.core.procstat import Stat, parse_stat
from skep.worker.engine.process.core.environment import ENTER
from skep.worker.engine.process.core.launch import (
    Tools,
    command_line,
    exec_command,
    fstab,
    health_command,
    script,
)
from skep.worker.engine.process.core.records import (
    ExitRecord,
    MainProcess,
    TaskRecord,
    UserIds,
    explain_exit,
    format_exit,
    parse_exit,
    parse_main,
)
from tests.unit.worker.engine.process.records import RECORD

TAIL = "S 7 8 9 0 -1 0 0 0 0 0 0 0 0 0 20 0 1 0 4711 2654208 137"
TOOLS = Tools(
    setsid="/usr/bin/setsid", setpriv="/usr/bin/setpriv", env="/bin/env", sync="/bin/sync"
)
OOM = "killed for using more memory than its limit of 9 bytes (OOM)"


@pytest.mark.parametrize("name", ["sh", "a b", ") R 1 2", "(x)", ""])
def test_a_process_may_have_any_name(name: str) -> None:
    stat = Stat(pid=5, state="S", parent=7, session=9, start_ticks=4711)
    assert parse_stat(f"5 ({name}) {TAIL}\n") == stat


@pytest.mark.parametrize("line", ["", "5", "5 (sh)", "5 (sh) S 1 2", f"x (sh) {TAIL}"])
def test_invalid_stat_files(line: str) -> None:
    assert parse_stat(line) is None


def test_main_file_is_parsed() -> None:
    main = MainProcess(boot_id="b-1", pid=5, shim_pid=7, start_ticks=4711)
    assert parse_main(f"1 5\nb-1 (sh) {TAIL}\n") == main


def test_incomplete_main_file_is_none() -> None:
    text = f"1 5\nb-1 (sh) {TAIL}\n"
    assert [parse_main(text[:end]) for end in range(len(text))] == [None] * len(text)
    assert parse_main("2" + text[1:]) is None


@pytest.mark.parametrize(
    ("record", "text"),
    [
        (ExitRecord(exit_code=0), "1 0 -\n"),
        (
            ExitRecord(exit_code=137, finished_at_ns=12, reason="its\nshim "),
            "1 137 12 - its shim\n",
        ),
        (
            ExitRecord(exit_code=137, reason="OOM", problem=ProblemCode.OUT_OF_MEMORY),
            "1 137 - out_of_memory OOM\n",
        ),
    ],
)
def test_exit_record_round_trip(record: ExitRecord, text: str) -> None:
    assert format_exit(record) == text
    assert parse_exit(text) == replace(record, reason=" ".join(record.reason.split()))


def test_incomplete_exit_file_is_none() -> None:
    for text in ("", "1 0 -", "1 137 12 half", "\0\0\0\n", "2 0 -\n", "1 x -\n", "1 0 x\n"):
        assert parse_exit(text) is None


@pytest.mark.parametrize(
    ("code", "expected"),
    [
        (0, ""),
        (1, "exit code 1"),
        (128, "exit code 128"),
        (137, "killed by signal 9 (SIGKILL)"),
        (143, "killed by signal 15 (SIGTERM)"),
        (165, "killed by signal 37 (SIGRTMIN+3)"),
        (255, "exit code 255"),
    ],
)
def test_exit_descriptions(code: int, expected: str) -> None:
    assert describe_exit(code) == expected


@pytest.mark.parametrize(
    ("record", "is_oom", "reason"),
    [
        (ExitRecord(exit_code=137, reason="node restarted"), True, "node restarted"),
        (ExitRecord(exit_code=137), True, OOM),
        (ExitRecord(exit_code=1), True, ""),
        (ExitRecord(exit_code=127), False, "said"),
        (ExitRecord(exit_code=1), False, ""),
    ],
)
def test_exit_explanations(record: ExitRecord, is_oom: bool, reason: str) -> None:
    assert explain_exit(record, "said", is_oom=is_oom, memory_bytes=9).reason == reason


def test_task_record_round_trip() -> None:
    full = replace(RECORD, user=UserIds(uid=1, gid=2, groups=(3,)), cgroups=("/c",))
    assert decoder(TaskRecord)(encode(full)) == full


def test_script_run_by_root_does_not_contain_task_environment() -> None:
    secret = replace(RECORD, env=(("A", "secret"), ("a.b", "secret")))
    assert "secret" not in script(secret, "/x y", TOOLS)
    last = script(RECORD, "/x y", TOOLS).split("\nexec ")[-1].partition("\n)\n")[0]
    assert shlex.split(last) == [
        "/usr/bin/setsid",
        "--",
        *ENTER,
        *RECORD.argv,
        "3</x y/environment",
    ]


def test_script_applies_user_groups_and_limits() -> None:
    record = replace(
        RECORD,
        env=(),
        user=UserIds(uid=1, gid=2, groups=(2, 3)),
        limits=Resources(memory_bytes=8192),
    )
    text = script(record, "/x y", TOOLS)
    assert "setpriv --reuid=1 --regid=2 --groups=2,3 -- /bin/sh -c" in text
    unprivileged = replace(record, user=UserIds(uid=65534, gid=65534, groups=()))
    assert "--clear-groups --no-new-privs -- /bin/sh -c" in script(unprivileged, "/x y", TOOLS)
    assert "ulimit -d 8 ||" in text
    assert ">'/x y/main'" in text
    grouped = script(replace(record, cgroups=("/c g/t",)), "/x", TOOLS)
    assert "ulimit" not in grouped
    assert "echo 0 >'/c g/t/cgroup.procs' || exit 125" in grouped


def test_signals_that_the_agent_ignores_are_reset() -> None:
    tools = replace(TOOLS, reset_signals=("INT",))
    assert "/bin/env --default-signal=INT -- /bin/sh -c" in script(
        replace(RECORD, env=()), "/x", tools
    )


def test_exec_commands_join_task_cgroups() -> None:
    assert health_command(("CMD", "curl", "x")) == ("curl", "x")
    assert health_command(("CMD-SHELL", "a | b")) == ("/bin/sh", "-c", "a | b")
    grouped = replace(RECORD, cgroups=("/c",))
    join = 'echo 0 >/c/cgroup.procs || exit 125\nexec "$@" 3</e'
    assert exec_command(grouped, "/x", TOOLS, "/e", ("curl",)) == (
        *("/bin/sh", "-c", join, "/bin/sh", *ENTER, "curl"),
    )


def test_task_enters_namespaces_before_dropping_privileges() -> None:
    record = replace(
        RECORD, env=(), user=UserIds(uid=1, gid=2), namespace="/n s/t", has_own_names=True
    )
    line = command_line(record, "/x", TOOLS)
    assert line[:3] == ("/usr/bin/nsenter", "--net=/n s/t", "--")
    assert line[3:7] == ("/usr/bin/unshare", "--mount", "--propagation", "private")
    mounts = line[line.index("-c") + 1]
    assert "mount --all --fstab /x/fstab || exit 125" in mounts
    assert fstab(record, "/x y", TOOLS).splitlines() == [
        "/x\\040y/resolv.conf /etc/resolv.conf none bind 0 0",
        "/x\\040y/hosts /etc/hosts none bind 0 0",
    ]
    assert line.index("--reuid=1") > line.index(mounts)
    assert line[-len(RECORD.argv) :] == RECORD.argv
    exec_line = exec_command(record, "/x", TOOLS, "/e", ("look",))
    assert exec_line[4] == "/usr/bin/nsenter"
    assert exec_line[-1] == "look"


def test_task_and_exec_commands_join_network_cgroup() -> None:
    record = replace(RECORD, env=(), network_cgroup="/g")
    assert "echo 0 >/g/cgroup.procs || exit 125" in script(record, "/x", TOOLS)
    assert "echo 0 >/g/cgroup.procs" in exec_command(record, "/x", TOOLS, "/e", ("look",))[2]
