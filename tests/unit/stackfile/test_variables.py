"""Tests for variables in complete files: where they are expanded, and which location is
reported.
"""

from __future__ import annotations

import pytest

from tests.unit.stackfile.files import load, load_errors, service

SCRIPT = """\
services:
  a:
    environment:
      NOTE: >
        folded
        text $$ and ${%s

      WIDE: "\\
        one $$ \\
        two ${%s"
    command:
      - sh
      - -c
      - |
        echo $$HOME
        é echo  ${%s
"""


def test_one_warning_per_variable_with_exact_location() -> None:
    stack = load(SCRIPT % ("ONE}", "TWO}", "ONE}${THREE}"))
    assert stack.warnings == (
        "a.yml:6:21: variable 'ONE' is not set; defaulting to an empty string",
        "a.yml:10:13: variable 'TWO' is not set; defaulting to an empty string",
        "a.yml:16:23: variable 'THREE' is not set; defaulting to an empty string",
    )
    assert stack.only.task.run.args == ("sh", "-c", "echo $HOME\né echo  \n")
    assert stack.only.task.run.env == (("NOTE", "folded text $ and \n"), ("WIDE", "one $ two "))


def test_errors_point_at_the_dollar_sign() -> None:
    assert load_errors(SCRIPT % ("A:?}", "B!}", "C")) == [
        "a.yml:6:21: variable 'A' must be set; set it in the environment or with --env-file",
        "a.yml:10:13: unexpected character after the variable name; use '${NAME}', "
        "'${NAME:-default}' or '${NAME:?message}'",
        "a.yml:16:17: unterminated '${'; add a closing '}', or use '$$' for a literal dollar sign",
    ]


def test_variable_in_default_has_its_own_location() -> None:
    stack = load(service("user: x${A:-${B}}"))
    assert stack.warnings == ("a.yml:4:17: variable 'B' is not set; defaulting to an empty string",)


def test_crlf_line_endings_do_not_shift_locations() -> None:
    stack = load((SCRIPT % ("ONE}", "TWO}", "THREE}")).replace("\n", "\r\n"))
    assert [line.partition(" ")[0] for line in stack.warnings] == [
        "a.yml:6:21:",
        "a.yml:10:13:",
        "a.yml:16:17:",
    ]


def test_keys_are_not_interpolated() -> None:
    spec = load(service("environment: {$A: $A}"), A="a").only
    assert spec.task.run.env == (("$A", "a"),)
    assert "unknown key '$A'" in load_errors(service("$A: 1"), A="user")[0]


def test_extension_fields_are_interpolated_only_where_used() -> None:
    text = """\
        x-log: &log {max-file: "${N}"}
        x-other: $(date) $NOPE
        services:
          x-a:
            command: x
            x-note: $(date) $NOPE
            environment: {x-b: $N}
            logging: {options: *log}
            x-engine: ${ENGINE}
        """
    stack = load(text, N="7", ENGINE="process")
    assert stack.only.task.run.log.max_files == 7
    assert stack.only.task.run.env == (("x-b", "7"),)
    assert stack.warnings == ()


def test_service_can_be_named_labels() -> None:
    stack = load(service("x-note: $NOPE", name="labels"))
    assert (stack.only.name, stack.warnings) == ("shop_labels", ())


def test_ambiguous_dollar_sign_location_falls_back_to_the_scalar() -> None:
    stack = load(service('user: "\\x24$A $B"'))
    assert stack.warnings == ("a.yml:4:11: variable 'B' is not set; defaulting to an empty string",)
    assert stack.only.task.run.user == "$A "


def test_empty_variable_is_a_value() -> None:
    assert load(service("environment: {A: $E}"), E="", A="env").only.task.run.env == (("A", ""),)
    assert load(service("user: $E"), E="null").only.task.run.user == "null"
    assert load_errors(service("deploy: {replicas: $E}"), E="") == [
        "a.yml:4:24: replicas: '' is not an integer"
    ]


@pytest.mark.parametrize(
    ("line", "environ", "expected"),
    [
        ("user: $A", {"A": "\udcff"}, "a.yml:4:11: the value contains invalid UTF-8"),
        ("environment: [A]", {"A": "\udcff"}, "a.yml:4:18: the value contains invalid UTF-8"),
        (
            'user: "\\0"',
            {},
            "a.yml:4:11: the value contains a NUL character, which cannot be passed to a process",
        ),
    ],
)
def test_invalid_utf8_and_nul_are_rejected(
    line: str, environ: dict[str, str], expected: str
) -> None:
    assert expected in load_errors(service(line), **environ)[0]


@pytest.mark.parametrize(
    "text", ["no", "on", "22:22", "0o777", "1_000", "010", "1.10", "~x", "1e3"]
)
def test_scalars_are_kept_verbatim(text: str) -> None:
    run = load(service(f"environment: {{A: {text}}}", f"user: {text}")).only.task.run
    assert (run.env, run.user) == ((("A", text),), text)


def test_unset_variable_of_an_inactive_service_needs_no_action() -> None:
    text = "services: {a: {command: '${A}${B}', profiles: [debug]}, b: {command: 'x ${B}'}}"
    stack = load(text)
    assert [line.split("'")[1] for line in stack.warnings] == ["B"]
    assert stack.warnings[0].startswith("a.yml:1:73: ")
    assert "variable 'A' is not set" in stack.notes[0]
