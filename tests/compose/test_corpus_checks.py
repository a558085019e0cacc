"""The checks of the corpus detect a deployment that differs from its file."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.compose.cluster import Cluster
from tests.compose.corpus import applications, standins
from tests.compose.corpus.applications import Application, prepare
from tests.compose.corpus.checks import Deployment
from tests.compose.corpus.trials import deploy, run_trial

EXPECTED = """
services:
  web:
    image: checks/web
    environment: {MODE: production}
    ports: ["19001:80"]
    volumes: [files:/files, ./web.conf:/web.conf:ro, cache:/cache]
  db:
    image: checks/db
    networks: {default: {aliases: [database]}}
    volumes: [files:/files]
volumes: {files: {}, cache: {}}
"""
DEPLOYED = """
services:
  web:
    image: checks/web
    networks: {default: {aliases: [database]}}
    volumes: [files:/files, ./other.conf:/web.conf:ro, cache:/cache:ro]
  db:
    image: checks/db
    volumes: [other:/files]
volumes: {files: {}, cache: {}, other: {}}
"""


def test_checks_report_each_difference(cluster: Cluster, tmp_path: Path) -> None:
    if reason := applications.unavailable_reason():
        pytest.skip(reason)
    files = {"compose.yaml": EXPECTED, "wrong.yaml": DEPLOYED, "web.conf": "a", "other.conf": "b"}
    for name, text in files.items():
        (tmp_path / name).write_text(text)
    stack = prepare(cluster, Application("checks"), tmp_path)
    standins.install(cluster, [stack])
    code, output = deploy(stack, "wrong.yaml")
    assert code == 0, output
    problems = Deployment(cluster, stack).check(is_first=True)
    stack.project.skep("stack", "rm", stack.name)
    assert set(problems) >= {
        "web: MODE is None instead of 'production'",
        "web: /web.conf does not have the expected content",
        "web: /cache is not writable",
        "web: database:7999 does not reach db",
        "web: port 19001/tcp on n1 does not respond",
        "db: /files is missing the data .standin-web-0",
    }


def test_trial_edits_and_restores_every_kind_of_shipped_file(
    cluster: Cluster, tmp_path: Path
) -> None:
    if reason := applications.unavailable_reason():
        pytest.skip(reason)
    text = """
services:
  web:
    image: edits/web
    volumes: [./a:/a, ./b:/b:ro, ./site:/site, .:/project:ro, ../common:/common]
    configs: [c]
    secrets: [s]
configs: {c: {file: c}}
secrets: {s: {file: s}}
"""
    files = {"app/compose.yaml": text, "app/site/index": "i", "common/conf": "c", "app/s": ""}
    for name, content in (files | {f"app/{name}": name for name in "abc"}).items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(content)
    stack = prepare(cluster, Application("trial", path="app/compose.yaml"), tmp_path)
    assert len(stack.read_shipped()) == 7
    standins.install(cluster, [stack])
    outcome = run_trial(cluster, stack)
    assert not outcome.problems, outcome.output
