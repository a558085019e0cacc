from __future__ import annotations

import pytest

from skep.stackfile.interpolate import DEPTH_LIMIT, InterpolationError, interpolate

ENVIRON = {"A": "a", "EMPTY": "", "MSG": "say"}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("text", "expected", "unset"),
    [
        ("plain", "plain", ()),
        ("$A-$A", "a-a", ()),
        ("${A}b", "ab", ()),
        ("$$A $${A}", "$A ${A}", ()),
        ("${NO}x$NO", "x", ("NO",)),
        ("${NO:-d}", "d", ()),
        ("${EMPTY:-d}", "d", ()),
        ("${EMPTY-d}", "", ()),
        ("${NO-d}", "d", ()),
        ("${NO:-}", "", ()),
        ("${A:-d}", "a", ()),
        ("${A:+yes}", "yes", ()),
        ("${EMPTY:+yes}", "", ()),
        ("${EMPTY+yes}", "yes", ()),
        ("${NO+yes}", "", ()),
        ("${A:?why}", "a", ()),
        ("${EMPTY?why}", "", ()),
        ("${NO:-${A}-${EMPTY:-x}}", "a-x", ()),
        ("${A:-${NO:?never asked}}", "a", ()),
        ("${A:-$NO}", "a", ()),
        ("${NO:-http://h:80/?q}", "http://h:80/?q", ()),
        ("{{.Task.Address}}:${A}", "{{.Task.Address}}:a", ()),
        ("$(date) 5$ $1 $é ${NO:-$}", "$(date) 5$ $1 $é $", ()),
        ('${A:-{"a": {"b": 1}}}', "a", ()),
        ('${NO:-{"a": {"b": 1}}}}', '{"a": {"b": 1}}}', ()),
        ("${A:-{{.Task.ID}}}-${NO:-{{.Task.ID}}}", "a-{{.Task.ID}}", ()),
        ("${NO:-{a}b", "{ab", ()),
    ],
)
def test_variables(text: str, expected: str, unset: tuple[str, ...]) -> None:
    result = interpolate(text, ENVIRON)
    assert (result.text, tuple(result.unset)) == (expected, unset)


@pytest.mark.parametrize(
    ("text", "part"),
    [
        ("${NO:?give a tag}", "variable 'NO' must be set: give a tag"),
        ("${NO?${MSG} it}", "must be set: say it"),
        ("${EMPTY:?}", "variable 'EMPTY' must be set; set it"),
        ("${A", "unterminated"),
        ("${NO:-${A}", "unterminated"),
        ("${}", "use '$$'"),
        ("${1}", "use '$$'"),
        ("${A!x}", "unexpected character"),
        ("${A:=x}", "unexpected character"),
        ("${A:-" * (DEPTH_LIMIT + 1) + "}" * (DEPTH_LIMIT + 1), "deep"),
    ],
)
def test_invalid_syntax_is_rejected(text: str, part: str) -> None:
    with pytest.raises(InterpolationError) as caught:
        interpolate(text, ENVIRON)
    assert part in str(caught.value)


@pytest.mark.parametrize(
    ("text", "position"),
    [
        ("a ${NO:-${A} b", 2),
        ("a $A ${NO:-${A!}}", 11),
        ("a $A ${NO:-${}}", 11),
        ("$$ ${A} ${NO:?${A}}", 8),
    ],
)
def test_error_position_is_the_dollar_sign(text: str, position: int) -> None:
    with pytest.raises(InterpolationError) as caught:
        interpolate(text, ENVIRON)
    assert caught.value.position == position


def test_unset_variable_position_is_its_first_dollar_sign() -> None:
    assert interpolate("$A ${NO:-${B}} $B $$C $C", ENVIRON).unset == {"B": 9, "C": 22}
