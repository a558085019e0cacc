"""Tests for parsing env files according to Compose's rules."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from skep.stackfile import StackFileError, read_dotenv
from skep.stackfile.interpolate import EXPANSION_LIMIT
from tests.unit.stackfile.files import append_text


def variables(text: str, **environ: str) -> dict[str, str]:
    return read_dotenv(text, file=".env", environ=environ, warn=lambda line: None)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("", {}),
        ("A=1\nB = 2 \r\n\n  # note\nC=", {"A": "1", "B": "2", "C": ""}),
        ("export A=1", {"A": "1"}),
        ("A: 1", {"A": "1"}),
        ("A=a b # note", {"A": "a b"}),
        ("A=a#b", {"A": "a#b"}),
        ("A= #b", {"A": "#b"}),
        ("A='x $B # \\n'  # note", {"A": "x $B # \\n"}),
        ('A="x\\n\\"y\\"" # note', {"A": 'x\n"y"'}),
        ("A='it\\'s \\t'", {"A": "it's \\t"}),
        ("A='1\n2'\nB=3", {"A": "1\n2", "B": "3"}),
        ("A=1\nB=${A}2\nC=${D:-d}", {"A": "1", "B": "12", "C": "d"}),
        ('B="${A:-a}\\$A"', {"B": "a$A"}),
        ("A=1\nA=2", {"A": "2"}),
        ("A=1=2", {"A": "1=2"}),
        ("A", {}),
        ("A.b-c=1", {"A.b-c": "1"}),
        ("COLOR=#fff\nSKY=#00f # blue\nB=a\t#b", {"COLOR": "#fff", "SKY": "#00f", "B": "a\t#b"}),
        (r'P="C:\dir\new"', {"P": "C:\\dir\new"}),
        ("PRICE=5$\nA='1'B=2\nC=$(x)", {"PRICE": "5$", "A": "1", "B": "2", "C": "$(x)"}),
        ("1A=1\n[section]\nB=2", {"1A": "1", "B": "2"}),
    ],
)
def test_valid_syntax(text: str, expected: dict[str, str]) -> None:
    assert variables(text) == expected


def test_environment_takes_precedence_in_interpolation() -> None:
    assert variables("A=1\nB=$A", A="env") == {"A": "1", "B": "env"}


def test_bare_name_takes_value_from_environment() -> None:
    assert variables("A\nB\nC=$A", A="env") == {"A": "env", "C": "env"}


def test_invalid_lines_can_be_skipped() -> None:
    lines: list[str] = []
    text = "A=1\nit is odd\nB=${\nC='open\nD=4\n"
    parsed = read_dotenv(
        text, file=".env", environ={}, warn=append_text(lines), skip_invalid_lines=True
    )
    assert parsed == {"A": "1", "D": "4"}
    assert [line.partition(" ")[0] for line in lines] == [".env:2:4:", ".env:3:3:", ".env:4:3:"]
    assert all(line.endswith("; skipping this line") for line in lines)


def test_unset_variable_warns_once_with_location() -> None:
    lines: list[str] = []
    read_dotenv("A=1\nB=${NO}\nC=$NO", file=".env", environ={}, warn=append_text(lines))
    assert lines == [".env:2:3: variable 'NO' is not set; defaulting to an empty string"]


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("A=1\n=2", ".env:2:1: invalid line; use NAME=value, or start a comment with '#'"),
        ("A=1\nB x", ".env:2:3: missing '=' after the variable name"),
        ("A='1", ".env:1:3: unterminated quoted value; add a closing '"),
        ('A="1\n', '.env:1:3: unterminated quoted value; add a closing "'),
        ("A='1''2'", ".env:1:6: invalid line; use NAME=value, or start a comment with '#'"),
        (
            "A=${x",
            ".env:1:3: unterminated '${'; add a closing '}', or use '$$' for a literal dollar sign",
        ),
        ("A=" + "x" * 2**20, ".env:1:1: file exceeds the limit of 1048576 characters"),
    ],
)
def test_invalid_syntax_is_rejected(text: str, expected: str) -> None:
    with pytest.raises(StackFileError) as caught:
        variables(text)
    assert str(caught.value).startswith(expected)


@given(st.text(alphabet="AB=:'\"\\$#{} \n\t-export", max_size=60) | st.text())
def test_arbitrary_text_is_parsed_or_rejected(text: str) -> None:
    caught: StackFileError | None = None
    try:
        assert all(variables(text))
    except StackFileError as error:
        caught = error
    if caught:
        assert f".env:{caught.line}:{caught.column}" in str(caught)


def test_variables_in_a_file_share_one_expansion_budget() -> None:
    value = "x" * (EXPANSION_LIMIT // 4)
    assert len(variables("A=$BIG${BIG}\nB=$BIG", BIG=value)) == 2
    with pytest.raises(StackFileError, match=r"\.env:3:3: variables expand to more than 4 MiB"):
        variables("A=$BIG${BIG}\nB=$BIG\nC=$A", BIG=value)
