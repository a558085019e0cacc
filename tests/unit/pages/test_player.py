"""Tests of parsing a page and comparing it with the output of its commands."""

from __future__ import annotations

import pytest

from tests.pages import text
from tests.pages.player import find_missing_line

PAGE = """\
Save this as `shop.yaml`:

    services:
      web: {image: nginx}

Then

    skep deploy -c shop.yaml     # exit code 0
    skep service ls \\
      -q

It prints

    $ skep version
    skep 0.1.0

```yaml
deploy:
  script: [skep deploy, skep ps]
```
"""
PRINTED = "a note\nshop_web  2 of 3 run   12.4 MiB\nshop_web is on w1 since 14:05 (2 minutes ago)"


def test_page_is_parsed_into_files_and_commands() -> None:
    assert list(text.steps(PAGE)) == [
        text.StackFile(3, "services:\n  web: {image: nginx}\n", "shop.yaml"),
        text.Command(8, "skep deploy -c shop.yaml", "exit code 0"),
        text.Command(9, "skep service ls   -q"),
        text.Command(14, "skep version", "", ("skep 0.1.0",)),
        text.Command(18, "skep deploy"),
        text.Command(18, "skep ps"),
    ]


@pytest.mark.parametrize(
    ("shown", "missing"),
    [
        (("shop_web 1 of 1 run 800 KiB", "shop_web is on w2 since 09:00 (5 seconds ago)"), ""),
        (("shop_web ... run ...",), ""),
        (("shop_web is on w1 ...", "shop_web 2 of 3 run ..."), "shop_web 2 of 3 run ..."),
        (("shop_db 2 of 3 run 1 MiB",), "shop_db 2 of 3 run 1 MiB"),
    ],
)
def test_only_numbers_may_differ(shown: tuple[str, ...], missing: str) -> None:
    assert find_missing_line(shown, PRINTED) == missing
