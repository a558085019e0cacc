"""Project rules that neither ruff nor import-linter can express."""

from __future__ import annotations

import ast
import functools
import re
import tomllib
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.sources import OURS, ROOT, sources

LOOP_METHODS = {"call_later", "run_in_executor", "create_task", "call_soon_threadsafe"}
# Parsing is slow, so only files that match one of these patterns are parsed.
IMPORT = re.compile(
    r"^\s*(from|import)\s[^\n]*(?<![.\w])(manager|worker|netproxy|proto)\b", re.MULTILINE
)
DIRECT_IO = re.compile(rf"\bopen\s*\(|\.\s*(time|call_at|call_soon|{'|'.join(LOOP_METHODS)})\b")


@functools.cache
def io_patterns() -> list[str]:
    """Return patterns for the files that may do I/O, which pyproject.toml exempts from TID251."""
    ruff = tomllib.loads((ROOT / "pyproject.toml").read_text())["tool"]["ruff"]
    ignores = ruff["lint"]["per-file-ignores"]
    return [
        pattern.removesuffix("**").rstrip("/")
        for pattern, rules in ignores.items()
        if "TID251" in rules
    ]


def may_do_io(path: Path) -> bool:
    """Return whether a file may do I/O."""
    return any(matches(path, pattern) for pattern in io_patterns())


def matches(path: Path, pattern: str) -> bool:
    """Return whether a ruff pattern matches this file or one of its parent directories."""
    candidates = [path, *path.parents]
    if pattern.startswith("**/"):
        return any(candidate.match(pattern.removeprefix("**/")) for candidate in candidates)
    depth = len(Path(pattern).parts)
    return any(
        len(candidate.parts) == depth and candidate.match(pattern) for candidate in candidates
    )


def direct_io(tree: ast.AST) -> Iterator[str]:
    for node in ast.walk(tree):
        if (
            isinstance(node, ast.Call)
            and isinstance(node.func, ast.Name)
            and node.func.id == "open"
        ):
            yield f"{node.lineno}: open() belongs in Env's disk or an adapter"
        if isinstance(node, ast.Attribute):
            if node.attr in {"time", "call_at", "call_soon"} and is_loop(node.value):
                yield f"{node.lineno}: loop.{node.attr} belongs in Env"
            if node.attr in LOOP_METHODS:
                yield f"{node.lineno}: .{node.attr} belongs in Env"


def is_loop(owner: ast.expr) -> bool:
    return ast.unparse(owner).rpartition(".")[2].strip("_") == "loop"


def statements(tree: ast.AST) -> Iterator[ast.AST]:
    """Yield all statements at any depth, skipping expressions, which make up most of a tree."""
    for part in ("body", "orelse", "finalbody", "handlers", "cases"):
        for node in getattr(tree, part, ()):
            yield node
            yield from statements(node)


def imported_names(tree: ast.AST) -> Iterator[tuple[int, str]]:
    for node in statements(tree):
        if isinstance(node, ast.Import):
            yield from ((node.lineno, alias.name) for alias in node.names)
        elif isinstance(node, ast.ImportFrom) and node.module:
            yield from ((node.lineno, f"{node.module}.{alias.name}") for alias in node.names)


def find_directory_imports(tree: ast.AST) -> Iterator[str]:
    for line, name in imported_names(tree):
        if name.partition(".")[0] in {"manager", "worker", "netproxy", "proto"}:
            yield f"{line}: {name} is imported as skep.{name}"


def find_violations(path: Path) -> Iterator[str]:
    """Return the violations in a file, each with its location."""
    text = (ROOT / path).read_text()
    violations: list[str] = []
    if IMPORT.search(text):
        violations += find_directory_imports(ast.parse(text))
    if path.parts[0] in OURS and DIRECT_IO.search(text) and not may_do_io(path):
        violations += direct_io(ast.parse(text))
    return (f"{path}:{violation}" for violation in violations)


def test_only_the_runtime_and_adapters_do_io() -> None:
    paths = sources(*OURS, "tests", "bench")
    assert [violation for path in paths for violation in find_violations(path)] == []


# Matches dotted names, which also covers `python -m`, importlib and scripts in strings.
TEST_MODULE = re.compile(
    r"tests(\.\w+)*\.test_\w+"
    r"|from (tests|\.)[\w.]*(\btest_\w+| import (\([^)]*|.*)\btest_\w+)"
)


def test_nothing_imports_a_test_module() -> None:
    """Code that several files need belongs in a support module."""
    violations = [
        f"{path}: {match[0]}"
        for path in sources("tests", "bench", "deploy")
        for match in TEST_MODULE.finditer((ROOT / path).read_text())
    ]
    assert violations == []


@pytest.mark.parametrize(
    "code",
    [
        "from tests.unit.{} import run",
        "from tests.unit import files, {} as base",
        "from tests.unit import (\n    files,\n    {},\n)",
        "from .{} import run",
        "importlib.import_module('tests.sim.{}')",
    ],
)
def test_imports_of_test_modules_are_recognized(code: str) -> None:
    assert TEST_MODULE.search(code.format("test_moves"))
    assert not TEST_MODULE.search(code.format("latest_moves"))


def test_violations_are_detected() -> None:
    text = (
        "import manager.store\n"
        "open('x')\n"
        "self._loop.time()\n"
        "loop.run_in_executor(None, f)\n"
        "self._clock.call_at(1.0, f)\n"
    )
    assert [len(IMPORT.findall(line) + DIRECT_IO.findall(line)) for line in text.splitlines()] == [
        *[1] * 5
    ]
    tree = ast.parse(text)
    lines = [violation.split(":")[0] for violation in direct_io(tree)]
    lines += [violation.split(":")[0] for violation in find_directory_imports(tree)]
    assert sorted(lines) == ["1", "2", "3", "4"]


@pytest.mark.parametrize(
    ("path", "allowed"),
    [
        ("skep/runtime/env.py", True),
        ("manager/database/raft/adapters/tcp.py", True),
        ("netproxy/main.py", True),
        ("skep/cli/commands/ps.py", True),
        ("skep/domain/env.py", False),
        ("manager/orchestration/scheduler/core.py", False),
    ],
)
def test_files_allowed_to_do_io(path: str, *, allowed: bool) -> None:
    assert may_do_io(Path(path)) is allowed


# Entries of /proc/PID whose targets that process controls.
REDIRECTABLE = r"(fd|root|cwd|exe|map_files)(/|$|[\s\"'])"
OTHER_PROCESS = re.compile(
    rf"(/proc|PROC\w*\}})/(?!self/|thread-self/|\{{os\.getpid\(\)\}}/)\S+/{REDIRECTABLE}"
)
MENTIONS_PROC = re.compile(r"/proc\b|\bPROC(ESSES)?\b")
# These read a link or a directory of links without following any.
NOT_FOLLOWING = {"os.readlink", "os.listdir"}
# `os.fwalk` opens whatever a task substitutes for a directory, and `os.walk` follows it.
UNSAFE_WALK = re.compile(r"\bos\.f?walk\(")


def find_redirectable_paths(node: ast.AST) -> Iterator[int]:
    """Yield the lines that build a path through another process's fd, root or cwd."""
    is_docstring = isinstance(node, ast.Expr) and isinstance(node.value, ast.Constant)
    if is_docstring or (isinstance(node, ast.Call) and ast.unparse(node.func) in NOT_FOLLOWING):
        return
    if isinstance(node, ast.Constant) and OTHER_PROCESS.search(str(node.value)):
        yield node.lineno
    elif isinstance(node, ast.JoinedStr):
        if OTHER_PROCESS.search(ast.unparse(node)):
            yield node.lineno
        return
    parts: list[ast.expr] = []
    if isinstance(node, ast.BinOp) and isinstance(node.op, ast.Div | ast.Add):
        parts = [node.right]
    elif isinstance(node, ast.Call) and ast.unparse(node.func).endswith(("Path", "join", "path")):
        parts = node.args
    for part in parts:
        if re.match(rf"f?'/?{REDIRECTABLE}", ast.unparse(part)):
            yield part.lineno
    for child in ast.iter_child_nodes(node):
        yield from find_redirectable_paths(child)


def test_no_path_that_a_task_can_redirect_is_followed() -> None:
    violations = []
    for path in sources(*OURS):
        text = (ROOT / path).read_text()
        if MENTIONS_PROC.search(text):
            violations += [f"{path}:{line}" for line in find_redirectable_paths(ast.parse(text))]
        if path.parts[0] == "worker" and UNSAFE_WALK.search(text):
            violations.append(f"{path}: use skep.runtime.beneath.walk_beneath")
    assert violations == []


@pytest.mark.parametrize(
    ("code", "is_allowed"),
    [
        ('path = f"/proc/{started.pid}/fd/1"', False),
        ('open(f"{PROC}/{pid}/cwd")', False),
        ('script = "cat /proc/$pid/root/etc/hosts"', False),
        ('(PROC / str(pid) / "root").stat()', False),
        ('Path("/proc", pid, "fd/1")', False),
        ('os.readlink(PROC / pid / "fd" / "1")', True),
        ('open(f"/proc/self/fd/{fd}")', True),
        ('open(f"/proc/{pid}/ns/net")', True),
    ],
)
def test_redirectable_paths_are_recognized(code: str, *, is_allowed: bool) -> None:
    assert (not list(find_redirectable_paths(ast.parse(code)))) is is_allowed


def test_constraints_contain_no_urls() -> None:
    for path in ("constraints.txt", "deploy/site/constraints.txt"):
        assert "://" not in (ROOT / path).read_text()


def test_no_text_recommends_installing_skep_by_name() -> None:
    """The name belongs to another project in public registries, so Skep is installed by path.

    apt is exempt because it uses the repository that the user has added.
    """
    advice = re.compile(
        r"(?<!apt-get )\b(install|pull)\b[^\n`]*[ '\"]skep(\[\w+\])?(?=['\"`\n]|==|$)"
    )
    texts = [
        ROOT / "README.md",
        *(ROOT / "docs").rglob("*.md"),
        *(ROOT / "skep/ui/static").glob("*"),
    ]
    paths = [*texts, *(ROOT / path for path in sources("skep", *OURS[1:]))]
    violations = [
        f"{path}: {line[0]}" for path in paths for line in advice.finditer(path.read_text())
    ]
    assert violations == []


def methods() -> Iterator[tuple[Path, ast.FunctionDef | ast.AsyncFunctionDef]]:
    """Yield the methods of public classes, except stubs, which mirror another library."""
    for path in sources(*OURS):
        for node in statements(ast.parse((ROOT / path).read_text())):
            if isinstance(node, ast.ClassDef) and not re.match(r"_|\w*Stub", node.name):
                for member in node.body:
                    if isinstance(member, ast.FunctionDef | ast.AsyncFunctionDef):
                        yield path, member


@pytest.mark.slow
def test_public_methods_have_docstrings() -> None:
    """If several classes share a method, as with a Protocol, only one has to document it."""
    all_methods = list(methods())
    described = {method.name for _, method in all_methods if ast.get_docstring(method, clean=False)}
    assert [
        f"{path}:{method.lineno}"
        for path, method in all_methods
        if not method.name.startswith("_") and method.name not in described
    ] == []


LEDGER_STATE = re.compile(r"\bledger\.copies\b|\bledger=")
LEDGER_OWNERS = ("manager/orchestration/ledger/", "skep/domain/rows/ledger.py")


def test_only_the_ledger_accesses_its_state() -> None:
    others = (path for path in sources(*OURS) if not str(path).startswith(LEDGER_OWNERS))
    assert [path for path in others if LEDGER_STATE.search((ROOT / path).read_text())] == []


STOP_FIELDS = {"desired_state", "is_canceled", "stop_cause"}
ONLY_WANTED = re.compile(r"DesiredState\.(READY|RUNNING)( if .* else DesiredState\.RUNNING)?")


def stops_task(code: str) -> bool:
    """Return whether code may stop an existing task by changing its fields."""
    return any(f"{name}=" in code for name in STOP_FIELDS) and any(
        keyword.arg in STOP_FIELDS and not ONLY_WANTED.fullmatch(ast.unparse(keyword.value))
        for node in ast.walk(ast.parse(code))
        if isinstance(node, ast.Call) and ast.unparse(node.func) != "Task"
        for keyword in node.keywords
    )


def test_managers_have_one_way_to_stop_a_task() -> None:
    paths = [path for path in sources("manager") if stops_task((ROOT / path).read_text())]
    assert paths == [Path("manager/orchestration/stops.py")]


def test_workers_have_one_way_to_stop_a_task() -> None:
    issue = re.compile(r"(?<!case )\b(?:StartCall|_call)\(\s*Call\.STOP\b")
    paths = [path for path in sources("worker") for _ in issue.findall((ROOT / path).read_text())]
    assert paths == [Path("worker/core/task.py")]
