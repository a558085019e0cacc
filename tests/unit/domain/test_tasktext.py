"""Task text shows only its summary, unless it is revealed."""

from __future__ import annotations

import logging
import pprint
import traceback

import pytest

from skep.domain.base import Struct, decoder, encode
from skep.domain.tasktext import (
    Text,
    drop_task_text,
    error_text,
    join_text,
    may_contain_task_text,
    quote,
    reveal,
    reveal_task_text,
)

ERROR = "check failed: " + quote("hunter2") + " (exit 1)"


class Report(Struct, frozen=True, kw_only=True):
    error: Text = ""
    parts: tuple[Report, ...] = ()


def test_implicit_conversions_show_only_the_summary() -> None:
    record = logging.makeLogRecord({"msg": "%s %r", "args": (ERROR, Report(error=ERROR))})
    for shown in (
        f"{ERROR} {ERROR!r} {ERROR:>50}",
        record.getMessage(),
        pprint.pformat([ERROR]),
        repr(ValueError(ERROR)),
        "".join(traceback.format_exception(ValueError(ERROR))),
    ):
        assert "check failed: [redacted] (exit 1)" in shown
        assert "hunter2" not in shown
    assert "hunter2" not in ERROR
    with pytest.raises(TypeError):
        list(ERROR)  # type: ignore[arg-type]


def test_composition_keeps_both_forms() -> None:
    text = join_text("; ", ["a", ERROR, quote("b", "exit code 2"), quote("")])
    assert str(text) == "a; check failed: [redacted] (exit 1); exit code 2; "
    assert reveal(text) == "a; check failed: hunter2 (exit 1); b; "
    assert (str(ERROR[:17]), reveal(ERROR[:17])) == ("check failed: [re", "check failed: hun")
    assert error_text(ValueError(ERROR)) == quote(ERROR) == ERROR


def test_nested_text_survives_encoding_and_is_converted_by_type() -> None:
    plain = Report(error="no suitable node")
    report = Report(parts=(plain, Report(error=ERROR)))
    assert decoder(Report)(encode(report)) == report
    assert may_contain_task_text(encode(report))
    assert drop_task_text(report).parts == (plain, Report(error=str(ERROR)))
    assert reveal_task_text(report).parts == (plain, Report(error=reveal(ERROR)))
    assert drop_task_text(plain) is plain
