"""Every documented command and stack file is either tested or skipped with a reason."""

from __future__ import annotations

import re

import pytest

from tests.pages import text
from tests.pages.leftout import LEFT_OUT, reason
from tests.pages.scenes import ONE_MACHINE, SEVERAL
from tests.support.docs import PAGE_PATHS


@pytest.mark.slow
@pytest.mark.parametrize("page", PAGE_PATHS)
def test_every_page_with_commands_is_tested(page: str) -> None:
    """A page without a scene may contain only skipped commands."""
    if page in ONE_MACHINE or page in SEVERAL:
        return
    steps = [step for step in text.read(PAGE_PATHS[page]) if not isinstance(step, text.Other)]
    untested = [step for step in steps if not reason(page, step.text)]
    assert untested == []


def test_skipped_commands_exist_on_their_pages() -> None:
    for page, command in LEFT_OUT:
        steps = text.read(PAGE_PATHS[page])
        files = [step for step in steps if isinstance(step, text.StackFile)]
        texts = [step.text for step in steps] + [f"file {n}" for n, _ in enumerate(files, 1)]
        assert any(step_text.startswith(command.rstrip("*")) for step_text in texts), (
            page,
            command,
        )


@pytest.mark.slow
@pytest.mark.parametrize("page", PAGE_PATHS)
def test_no_other_block_calls_skep(page: str) -> None:
    for step in text.read(PAGE_PATHS[page]):
        if isinstance(step, text.Other):
            assert not re.search(r"^skep [a-z]+", step.text, re.MULTILINE), step
