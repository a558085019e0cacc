"""Run the examples in docs/guides/python-client.md unmodified, against an in-process manager."""

from __future__ import annotations

import ast
import asyncio
import inspect
import json
import re
import shlex
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
from google.protobuf import json_format

from skep import client
from skep.api import descriptors
from skep.api.methods import METHODS
from skep.client.adapters import grpc as adapter
from tests.support.inprocess import Exit, InProcessCluster, Run

ROOT = Path(__file__).parents[3]
PAGE = ROOT / "docs/guides/python-client.md"
ADDRESSES = '["127.32.0.1:7410", "127.32.0.2:7410", "127.32.0.3:7410"]'


def code_blocks(language: str) -> list[tuple[int, str]]:
    """Return the first line number and the text of each code block in a language."""
    text = PAGE.read_text()
    matches = re.finditer(rf"^```{language}\n(.*?)^```$", text, re.MULTILINE | re.DOTALL)
    return [(text.count("\n", 0, match.start(1)) + 1, match.group(1)) for match in matches]


@pytest.mark.slow
@pytest.mark.parametrize(("line", "code"), code_blocks("python"))
def test_code_block_can_be_pasted_into_repl(line: int, code: str) -> None:
    """In the REPL, only a blank line ends an indented block."""
    for chunk in re.split(r"\n\s*\n", code.strip()):
        tree = compile(
            chunk, f"{PAGE.name}:{line}", "exec", ast.PyCF_ALLOW_TOP_LEVEL_AWAIT | ast.PyCF_ONLY_AST
        )
        assert isinstance(tree, ast.Module)
        assert not any(hasattr(statement, "body") for statement in tree.body[:-1]), chunk


@pytest.fixture
def managers(cluster: InProcessCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    cluster.agents.script("guide", Run(output=["this is one"]))
    cluster.agents.script("guide", Exit(1), command="echo no database; exit 1")
    monkeypatch.setattr(adapter, "client_env", lambda identity, **options: cluster.env)


# ------------------------------------------------------------------------------------ python


def run_session(namespace: dict[str, Any], after: Callable[[int], None]) -> None:
    """Run all Python blocks like `python -m asyncio`, calling `after` with each block's index."""

    async def main() -> None:
        for index, (line, text) in enumerate(code_blocks("python")):
            source = "\n" * (line - 1) + text
            flags = ast.PyCF_ALLOW_TOP_LEVEL_AWAIT
            result = eval(compile(source, str(PAGE), "exec", flags), namespace)
            if inspect.iscoroutine(result):
                await result
            after(index)

    asyncio.run(main())


@pytest.mark.slow
@pytest.mark.usefixtures("managers")
def test_documented_session_runs(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    monkeypatch.chdir(tmp_path)  # The examples write a stack file.
    outputs: list[str] = []
    run_session({}, lambda place: outputs.append(capsys.readouterr().out))
    output = "".join(outputs)
    assert re.search(r"^guide\.1 running 127\.\S+ \d+$", output, re.MULTILINE)
    assert "has been modified" in output
    assert re.search("^guide: .*; rolled back from revision 3 to revision 2", output, re.MULTILINE)
    assert "2 two" in output
    assert re.search(r"^\d+ guide\.5 is running$", output, re.MULTILINE)
    assert "this is one" in output
    assert "spec.task.run" in output
    assert outputs[-2].endswith("guide 3\n")


def test_page_mentions_all_errors() -> None:
    text = PAGE.read_text()
    kinds = [name for name in client.__all__ if name[0].isupper()]
    assert [name for name in kinds if f"`{name}`" not in text and f"client.{name}" not in text] == [
        "Cluster"
    ]


def test_all_addresses_are_replaced_for_a_real_cluster() -> None:
    for _, text in code_blocks("python"):
        assert "127." not in text.replace(ADDRESSES, "")


# ------------------------------------------------------------------------------------- other


def commands() -> list[list[str]]:
    lines = "".join(text for _, text in code_blocks("sh")).replace("\\\n", " ").splitlines()
    return [shlex.split(line) for line in lines]


@pytest.mark.slow
def test_grpcurl_examples_are_valid_api_calls() -> None:
    calls = [words for words in commands() if words[0] == "grpcurl"]
    assert len(calls) == 4
    for words in calls:
        if words[-1] == "list":
            continue
        assert words[1:3] == ["$tls", "-d"]
        request = descriptors.message_type(METHODS[words[-1]].request)()
        json_format.Parse(json.dumps(json.loads(words[3])), request)


@pytest.mark.slow
def test_code_generation_command_works(tmp_path: Path) -> None:
    (words,) = [words for words in commands() if words[0] == "python"]
    *protoc, pattern = [sys.executable, *words[1:]]
    protoc = [word.replace("_out=.", f"_out={tmp_path}") for word in protoc]
    files = [str(path.relative_to(ROOT)) for path in ROOT.glob(pattern)]
    subprocess.run([*protoc, *files], cwd=ROOT, check=True)
    assert (tmp_path / "skep/v1/control_pb2_grpc.py").exists()


def test_all_code_blocks_use_a_tested_language() -> None:
    fences = re.findall(r"^```(.*)$", PAGE.read_text(), re.MULTILINE)
    assert set(fences[::2]) == {"python", "sh"}
    assert set(fences[1::2]) == {""}
