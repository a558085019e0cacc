"""Variables in whole files: where they count, and which place is load."""

from __future__ import annotations

import pytest

from tests.unit.stackfile.files import load, refused, service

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


def test_one_warning_per_variable_at_its_very_place() -> None:
    found = load(SCRIPT % ("ONE}", "TWO}", "ONE}$THREE"))
    assert found.warnings == (
        "a.yml:6:21: variable 'ONE' is not set; defaulting to an empty string",
        "a.yml:10:13: variable 'TWO' is not set; defaulting to an empty string",
        "a.yml:16:23: variable 'THREE' is not set; defaulting to an empty string",
    )
    assert found.only.task.run.args == ("sh", "-c", "echo $HOME\né echo  \n")
    assert found.only.task.run.env == (("NOTE", "folded text $ and \n"), ("WIDE", "one $ two "))


def test_errors_are_at_the_dollar_sign_too() -> None:
    assert refused(SCRIPT % ("A:?}", "B!}", "C")) == [
        "a.yml:6:21: variable 'A' must be set; set it in the environment or with --env-file",
        "a.yml:10:13: unexpected '!' after '${B'; use '${NAME}', '${NAME:-default}' or "
        "'${NAME:?message}'",
        "a.yml:16:17: unterminated '${'; add a closing '}', or use '$$' for a literal dollar sign",
    ]


def test_a_variable_inside_a_default_has_its_own_place() -> None:
    found = load(service("user: x${A:-${B}}"))
    assert found.warnings == ("a.yml:4:17: variable 'B' is not set; defaulting to an empty string",)


def test_windows_line_ends_move_no_place() -> None:
    found = load((SCRIPT % ("ONE}", "TWO}", "THREE}")).replace("\n", "\r\n"))
    assert [line.partition(" ")[0] for line in found.warnings] == [
        "a.yml:6:21:",
        "a.yml:10:13:",
        "a.yml:16:17:",
    ]


def test_keys_hold_no_variables() -> None:
    found = load(service("environment: {$A: $A}"), A="a").only
    assert found.task.run.env == (("$A", "a"),)
    assert "unknown key '$A'" in refused(service("$A: 1"), A="user")[0]


def test_extension_fields_are_left_alone_but_for_what_is_taken_from_them() -> None:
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
    found = load(text, N="7", ENGINE="process")
    assert found.only.task.run.log.max_files == 7
    assert found.only.task.run.env == (("x-b", "7"),)
    assert found.warnings == ()


def test_a_service_may_be_called_like_a_map_of_names() -> None:
    found = load(service("x-note: $NOPE", name="labels"))
    assert (found.only.name, found.warnings) == ("shop_labels", ())


def test_where_dollar_signs_can_not_be_told_apart_the_scalar_is_named() -> None:
    found = load(service('user: "\\x24$A $B"'))
    assert found.warnings == ("a.yml:4:11: variable 'B' is not set; defaulting to an empty string",)
    assert found.only.task.run.user == "$A "


def test_what_is_empty_is_a_value() -> None:
    assert load(service("environment: {A: $E}"), E="", A="env").only.task.run.env == (("A", ""),)
    assert load(service("user: $E"), E="null").only.task.run.user == "null"
    assert refused(service("deploy: {replicas: $E}"), E="") == [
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
def test_what_no_program_can_take(line: str, environ: dict[str, str], expected: str) -> None:
    assert expected in refused(service(line), **environ)[0]


@pytest.mark.parametrize(
    "text", ["no", "on", "22:22", "0o777", "1_000", "010", "1.10", "~x", "1e3"]
)
def test_a_scalar_is_what_is_written(text: str) -> None:
    found = load(service(f"environment: {{A: {text}}}", f"user: {text}")).only.task.run
    assert (found.env, found.user) == ((("A", text),), text)
