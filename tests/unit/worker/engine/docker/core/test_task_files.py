"""Tests for templated configs and secrets."""

from __future__ import annotations

import pytest

from skep.domain.options.templates import TemplateValues
from skep.domain.spec.storage import FileReference
from skep.errors import Rejected
from skep.worker.engine.docker.core.mounts import TaskFile, expand_templates

VALUES = TemplateValues(task_slot="3")


def file(name: str, data: bytes, *, is_secret: bool = False, is_template: bool = False) -> TaskFile:
    return TaskFile(
        reference=FileReference(name=name),
        target=f"/{name}",
        data=data,
        is_secret=is_secret,
        is_template=is_template,
    )


PLAIN = file("plain", b"{{.Task.Slot}} \xff")
WORD = file("word", b"hunter2", is_secret=True)


def config(text: str) -> TaskFile:
    return file("site", text.encode(), is_template=True)


def test_a_template_is_expanded_for_its_task() -> None:
    text = 'slot {{.Task.Slot}} of {{env "NAME"}}{{env "NONE"}}: {{config "plain"}}'
    files = expand_templates([PLAIN, WORD, config(text)], VALUES, (("NAME", "web"),))
    assert files[:2] == [PLAIN, WORD]
    assert files[2].data == b"slot 3 of web: {{.Task.Slot}} \xff"
    assert not files[2].is_secret


def test_a_config_with_a_secret_in_it_is_kept_off_the_disk() -> None:
    (rendered,) = expand_templates([config('{{secret "word"}}'), WORD], VALUES, ())[:1]
    assert (rendered.data, rendered.is_secret) == (b"hunter2", True)


@pytest.mark.parametrize("text", ['{{secret "plain"}}', '{{config "word"}}', '{{config "none"}}'])
def test_reference_to_missing_file_is_rejected(text: str) -> None:
    with pytest.raises(Rejected, match="site: the service has no"):
        expand_templates([PLAIN, WORD, config(text)], VALUES, ())


@pytest.mark.parametrize("template", ['{{env "BIG"}}', '{{if env "BIG"}}{{end}}'])
def test_all_files_of_a_task_share_one_budget(template: str) -> None:
    file, env = config(template * 50), (("BIG", "a" * 100_000),)
    expand_templates([file], VALUES, env)
    with pytest.raises(Rejected, match="expand to more than"):
        expand_templates([file, file], VALUES, env)
