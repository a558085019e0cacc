"""Every command and stack file of the documentation is followed by a test, or there is a reason."""

from __future__ import annotations

import re

import pytest

from tests.pages import text
from tests.pages.leftout import LEFT_OUT, reason
from tests.pages.scenes import ONE_MACHINE, PAGES, SEVERAL, place


@pytest.mark.parametrize("page", PAGES)
def test_every_page_with_commands_is_followed(page: str) -> None:
    """A page without a scene may only have commands that are left out."""
    if page in ONE_MACHINE or page in SEVERAL:
        return
    steps = [each for each in text.read(place(page)) if not isinstance(each, text.Other)]
    left = [each for each in steps if not reason(page, each.text)]
    assert left == []


def test_what_is_left_out_is_on_its_page() -> None:
    for page, command in LEFT_OUT:
        steps = text.read(place(page))
        files = [step for step in steps if isinstance(step, text.StackFile)]
        texts = [step.text for step in steps] + [f"file {n}" for n, _ in enumerate(files, 1)]
        assert any(each.startswith(command.rstrip("*")) for each in texts), (page, command)


@pytest.mark.parametrize("page", PAGES)
def test_no_other_block_calls_skep(page: str) -> None:
    for step in text.read(place(page)):
        if isinstance(step, text.Other):
            assert not re.search(r"^skep [a-z]+", step.text, re.MULTILINE), step
