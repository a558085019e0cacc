"""The child processes that read repositories: their confinement, limits, lifetime and output."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import os
import select
import socket
import subprocess
import sys
import textwrap
from collections.abc import AsyncIterator, Callable, Iterator
from pathlib import Path

import pytest

from skep.domain.base import encode, replace
from skep.domain.rows.git import GitCredentials, GitSpec
from skep.domain.spec.service import StackSpec
from skep.manager.controllers.git.adapters import child
from skep.manager.controllers.git.adapters.child import ChildRepositories, Slots
from skep.manager.controllers.git.core.reports import Report
from skep.manager.controllers.git.core.repositories import CommitStack, Head, ReadResult, Remote
from skep.runtime import syscalls
from skep.runtime.confinement import kernel
from tests.support.git_server import git_server
from tests.support.privileges import read_privileges
from tests.support.repositories import build_request, get_image, poll, read
from tests.support.sops import IDENTITY, encrypt_dotenv

pytestmark = [
    pytest.mark.process,
    pytest.mark.skipif(not kernel.read_landlock_abi(), reason="requires Landlock"),
]

HEAD = Head(commit="a" * 40, reference="refs/heads/main")
REMOTE = Remote(spec=GitSpec(url="https://example.com/shop", reference=HEAD.reference))
DEADLINE_S = 60
Substitute = Callable[[str], None]

PROBES = """
import os, socket, sys
from skep.manager.controllers.git.adapters import reader
from skep.manager.controllers.git.core.repositories import Head, ReadResult
from skep.runtime import syscalls

manager = os.getppid()
probes = dict(
    read=lambda: open(f"{data}/key").read(),
    list=lambda: os.listdir(data),
    write=lambda: open(f"{data}/new", "w"),
    chmod=lambda: os.chmod(f"{data}/key", 0o600),
    environ=lambda: open(f"/proc/{manager}/environ").read(),
    socket=lambda: socket.socket(socket.AF_UNIX).connect(f"{data}/socket"),
    signal=lambda: os.kill(manager, 0),
    listen=lambda: socket.create_server(("127.0.0.1", 0)),
    fork=lambda: os.fork() or os._exit(0),
    memfd=lambda: syscalls.memfd_create("probe"),
)

def is_allowed(name):
    try:
        probes[name]()
    except OSError:
        return False
    return True

def probe(remotes):
    allowed = " ".join(filter(is_allowed, probes))
    reader._report(0, ReadResult(head=Head(error=f"allowed: {allowed}")))

reader.poll = probe
if not is_confined:
    reader.confine_interpreter = lambda parent_pid: None
reader.main()
"""


@pytest.fixture
def substitute(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Substitute:
    """Return a function that makes children run other code, as if they had been compromised."""
    monkeypatch.syspath_prepend(tmp_path)
    numbers = itertools.count()

    def write(code: str) -> None:
        name = f"substitute_{next(numbers)}"
        (tmp_path / f"{name}.py").write_text(f"import sys\n{code}")
        monkeypatch.setattr(child, "_READER", name)

    return write


@pytest.fixture
def silent() -> Iterator[socket.socket]:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        listener.settimeout(DEADLINE_S)
        yield listener


def to_remote(listener: socket.socket) -> Remote:
    spec = GitSpec(url=f"https://127.0.0.1:{listener.getsockname()[1]}/shop")
    return Remote(spec=spec, credentials=GitCredentials(password="canary"), is_admin=True)


def find_readers(parent_pid: int) -> list[int]:
    pids = []
    for path in Path("/proc").glob("[0-9]*/cmdline"):
        with contextlib.suppress(OSError):
            if path.read_bytes().endswith(b".reader\0poll\0%d\0" % parent_pid):
                pids.append(int(path.parent.name))
    return pids


def print_reports(*results: ReadResult, index: int = 0) -> str:
    frames = [encode(Report(index=index, result=result)) for result in results]
    output = b"".join(len(frame).to_bytes(4) + frame for frame in frames)
    return f"sys.stdout.buffer.write({output!r}); sys.stdout.flush()\n"


def test_poll_and_read(tmp_path: Path) -> None:
    with git_server(tmp_path) as server:
        # Time zones are read from the system's files.
        triggers = "{schedule: [{cron: '0 3 * * *', timezone: Europe/Paris}]}"
        text = f"jobs:\n  report:\n    image: web:1\n    triggers: {triggers}\n"
        # The libraries that decrypt are loaded after the child has been confined.
        text += "    env_file: secrets.env\n"
        commit = server.commit({"compose.yaml": text, "secrets.env": encrypt_dotenv("A=canary")})
        invalid = Remote(spec=GitSpec(url="file:///etc"))
        rejected, head = poll(invalid, server.remote())
        assert rejected.error.startswith("url: ")
        assert head == replace(HEAD, commit=commit)
        request = replace(build_request(server.remote()), age_identity=IDENTITY)
        result = asyncio.run(ChildRepositories().read(request))
        assert (result.head, result.subject) == (head, "Update the stack")
        assert get_image(result) == "web:1"
        assert result.stack is not None
        assert [secret.data for secret in result.stack.secrets] == [b"canary"]


def test_child_cannot_reach_the_manager(substitute: Substitute, tmp_path: Path) -> None:
    (tmp_path / "key").write_text("canary")
    with socket.socket(socket.AF_UNIX) as listener:
        listener.bind(str(tmp_path / "socket"))
        listener.listen()
        substitute(f"data, is_confined = {str(tmp_path)!r}, True\n{PROBES}")
        assert poll(REMOTE)[0].error == "allowed:"
        substitute(f"data, is_confined = {str(tmp_path)!r}, False\n{PROBES}")
        assert poll(REMOTE)[0].error == (
            "allowed: read list write chmod environ socket signal listen fork memfd"
        )


def test_child_has_no_secrets_or_privileges_and_is_killed_on_cancellation(
    silent: socket.socket, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("MANAGER_SECRET", "canary")

    async def inspect_and_cancel() -> None:
        task = asyncio.create_task(ChildRepositories().poll([to_remote(silent)]))
        with (await asyncio.to_thread(silent.accept))[0]:
            [pid] = find_readers(os.getpid())
            for name in ("cmdline", "environ"):
                assert b"canary" not in Path(f"/proc/{pid}/{name}").read_bytes()
            assert read_privileges(pid).capabilities == frozenset()
            assert os.getpriority(os.PRIO_PROCESS, pid) >= 10
            task.cancel()
            await asyncio.wait([task], timeout=5)
            assert task.cancelled()
            assert not Path(f"/proc/{pid}").exists()

    asyncio.run(inspect_and_cancel())


def test_child_dies_with_the_manager(silent: socket.socket) -> None:
    code = f"""
        import asyncio
        from {child.__name__} import ChildRepositories, Remote
        from {GitSpec.__module__} import GitSpec
        remote = Remote(spec=GitSpec(url={to_remote(silent).spec.url!r}), is_admin=True)
        asyncio.run(ChildRepositories().poll([remote]))
    """
    with subprocess.Popen((sys.executable, "-c", textwrap.dedent(code))) as manager:
        try:
            connection, _ = silent.accept()
            [pid] = find_readers(manager.pid)
            pidfd = syscalls.pidfd_open(pid)
        finally:
            manager.kill()
    with connection, open(pidfd) as exited:
        assert select.select([exited], [], [], 5)[0]


def test_deadline_keeps_the_results_so_far(substitute: Substitute) -> None:
    substitute(print_reports(ReadResult(head=HEAD), index=1) + "import signal; signal.pause()")
    slow, fast = asyncio.run(ChildRepositories(poll_deadline_s=3).poll([REMOTE, REMOTE]))
    assert fast == HEAD
    assert "took longer than 3 s" in slow.error


@pytest.mark.parametrize(
    ("code", "expected"),
    [
        ("import signal; signal.raise_signal(signal.SIGXCPU)", "more than 20 s of CPU time"),
        ("sys.exit(71)", "more than 384 MiB of memory"),
        ("while True: sys.stdout.buffer.write(b'\\1' * 65536)", "more than 8 MiB"),
        ("sys.stdout.buffer.write(b'\\0\\4\\0\\0' + b'\\x90' * 2**18)", "more than 150000 values"),
    ],
)
def test_exceeded_limit_rejects_the_commit(
    substitute: Substitute, code: str, expected: str
) -> None:
    limit = "import resource; resource.setrlimit(resource.RLIMIT_CORE, (0, 0))\n"
    substitute(limit + print_reports(ReadResult(head=HEAD)) + code)
    result = read(REMOTE)
    assert result.head == HEAD
    assert result.stack is not None
    assert expected in result.stack.errors[0]


def test_memory_is_limited(substitute: Substitute) -> None:
    substitute(
        "from skep.manager.controllers.git.adapters import reader\n"
        "reader.Session = lambda *arguments: bytes(400 << 20)\n"
        "reader.main()"
    )
    assert "more than 384 MiB of memory" in poll(REMOTE)[0].error


@pytest.mark.parametrize(
    "code",
    [
        "",
        "sys.stdout.buffer.write(b'\\0\\0\\0\\1\\1')",
        print_reports(ReadResult(head=HEAD)),
        print_reports(ReadResult(head=HEAD, stack=CommitStack(errors=("x",))), index=1),
        print_reports(ReadResult(head=HEAD, stack=CommitStack())),
        print_reports(ReadResult(head=HEAD, stack=CommitStack(spec=StackSpec(name="other")))),
        *(
            print_reports(ReadResult(head=head, stack=CommitStack(spec=StackSpec(name="shop"))))
            for head in (replace(HEAD, commit="\x1b"), replace(HEAD, reference="refs/heads/other"))
        ),
    ],
    ids=range(8),
)
def test_impossible_output_is_an_error(substitute: Substitute, code: str) -> None:
    substitute(code)
    result = read(REMOTE)
    assert result.head.error.startswith("the process that reads repositories")
    assert (result.head.commit, result.stack) == ("", None)


def test_texts_are_sanitized(substitute: Substitute) -> None:
    text = "a\x1b\n" + "b" * 5000
    stack = CommitStack(errors=(text,) * 100)
    substitute(print_reports(ReadResult(head=HEAD, subject=text, stack=stack)))
    result = read(REMOTE)
    assert result.subject == f"a  {'b' * 194}..."
    assert result.stack == CommitStack(errors=(f"a  {'b' * 994}...",) * 50)


def test_users_with_slow_servers_leave_slots_for_others() -> None:
    async def run() -> None:
        slots, running, tasks = Slots(), list[str](), dict[str, asyncio.Task[None]]()

        async def hold(name: str) -> None:
            async with slots.hold(name[0]):
                running.append(name)
                await asyncio.Event().wait()

        async def cancel(*names: str) -> None:
            for name in names:
                tasks[name].cancel()
            await asyncio.wait([tasks.pop(name) for name in names])

        for name in ("a1", "a2", "a3", "a4", "b1", "b2", "c1", "d1", "e1", "f1"):
            tasks[name] = asyncio.create_task(hold(name))
            await asyncio.sleep(0)
        assert running == ["a1", "a2", "a3", "b1", "c1", "d1"]
        await cancel("e1", "a1")
        assert running[6:] == ["f1"]
        await cancel("c1", "d1", "f1")
        assert running[7:] == ["b2"]
        await cancel(*tasks)

    asyncio.run(run())


def test_api_and_actor_share_the_slots(monkeypatch: pytest.MonkeyPatch) -> None:
    started: list[str] = []

    @contextlib.asynccontextmanager
    async def hang(verb: str, job: bytes) -> AsyncIterator[None]:
        started.append(verb)
        await asyncio.Event().wait()
        yield

    async def run() -> None:
        polls = (ChildRepositories().poll([replace(REMOTE, owner=str(n))]) for n in range(12))
        tasks = [asyncio.create_task(call) for call in polls]
        await asyncio.sleep(0)
        assert len(started) == child.CHILDREN_LIMIT < len(tasks)

    monkeypatch.setattr(child, "_start_child", hang)
    asyncio.run(run())
