"""Tests how a node expands, stores and hides the secrets of variables."""

from __future__ import annotations

import json
import tempfile
from collections.abc import Iterator
from pathlib import Path
from urllib.parse import quote as quote_url

import pytest

from skep.domain.base import TaskId, replace
from skep.domain.confidential import REDACTED
from skep.domain.options.templates import TemplateValues, expand_run
from skep.domain.spec.service import PROCESS, RunSpec
from skep.domain.tasktext import quote, reveal
from skep.errors import Rejected
from skep.worker.engine.adapters.secret_store import PersistentSecretStore
from skep.worker.engine.core.quoted_values import remove_secrets
from skep.worker.engine.protocol import ExistingTask, Exit, Started

VALUE = 'first "{{.Task.ID}}" $HOME\n  second/line@é\n'
ONE, TWO = TaskId("one"), TaskId("two")


@pytest.mark.parametrize(
    ("template", "expected"),
    [
        ('{{.Task.Slot}}:{{secret "a"}}', f"1:{VALUE}"),
        ('{{secret "a" | trim}}', VALUE.strip()),
        ('{{secret "b" | trim | urlquery}}', "p%40s%20s%2F%2B"),
        ('{{urlquery (secret "b")}}', "p%40s%20s%2F%2B%0A"),
        ('{{"{{"}}secret "a"}}', '{{secret "a"}}'),
    ],
)
def test_a_secret_is_expanded_once(template: str, expected: str) -> None:
    secrets = {"a": VALUE, "b": "p@s s/+\n"}
    run = expand_run(RunSpec(env=(("A", template),)), TemplateValues(), secrets=secrets)
    assert run.env == (("A", expected),)


@pytest.mark.parametrize(
    "shown",
    [
        VALUE.strip(),
        " ".join(VALUE.split()),
        json.dumps(VALUE.strip(), ensure_ascii=False)[1:-1],
        quote_url(VALUE.strip(), safe=""),
        "second/line@é",
        VALUE[:12],
        "hunter2!",
        "1234",
    ],
)
def test_secrets_are_removed_in_the_forms_that_programs_print(shown: str) -> None:
    secrets = {"a": VALUE, "url": "db://app:hunter2!@db", "pin": "1234\n", "flag": "on"}
    text = remove_secrets(quote(f"wrong <{shown}>"), secrets)
    assert reveal(text) == f"wrong <{REDACTED}>"


def test_the_summary_does_not_confirm_a_guess() -> None:
    text = remove_secrets(quote("down", "health check failed"), {"a": "health"})
    assert str(text) == "health check failed"


@pytest.fixture
def parents() -> Iterator[tuple[Path, ...]]:
    with tempfile.TemporaryDirectory(dir="/dev/shm") as directory:
        # The first is not a tmpfs.
        yield Path("/proc"), Path(directory)


def test_a_restarted_agent_keeps_only_the_secrets_of_live_tasks(parents: tuple[Path, ...]) -> None:
    store = PersistentSecretStore("node", parents)
    for task_id in (ONE, TWO, TaskId("gone")):
        store.save(task_id, {"a": "hunter2"})
    started, exit_ = Started(pid=1, started_at_ns=0), Exit(exit_code=127, finished_at_ns=1)
    running = ExistingTask(task_id=ONE, engine=PROCESS, name="a", started=started)
    exited = replace(running, task_id=TWO, exit=replace(exit_, reason="hunter2: not found"))
    store = PersistentSecretStore("node", parents)
    _, adopted = store.adopt((running, exited))
    assert adopted.exit is not None
    assert reveal(adopted.exit.reason) == f"{REDACTED}: not found"
    assert (store.list_tasks(), store.get(ONE)) == ([ONE], {"a": "hunter2"})
    store.remove(ONE)
    assert not list(parents[1].iterdir())


def test_a_directory_that_others_can_read_is_not_used(parents: tuple[Path, ...]) -> None:
    (parents[1] / "skep-secrets-node").mkdir()
    (parents[1] / "skep-secrets-node").chmod(0o755)
    with pytest.raises(Rejected, match="private directory"):
        PersistentSecretStore("node", parents).save(ONE, {"a": "hunter2"})
