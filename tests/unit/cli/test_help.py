"""Tests for `--help` and for hints about unknown or unsupported Docker options."""

from __future__ import annotations

import argparse
import re
import shlex
from collections.abc import Iterator

import pytest

from skep.cli.parser import command_line, examples
from skep.cli.parser.service import ServiceRemoveOptions
from skep.explain import typos
from tests.support.inprocess.shell import STACK, Shell
from tests.unit.cli.parsing import handler_path, parse_as


def walk_commands(parser: argparse.ArgumentParser) -> Iterator[argparse.ArgumentParser]:
    yield parser
    for action in parser._actions:
        if isinstance(action, argparse._SubParsersAction):
            for child in action.choices.values():
                yield from walk_commands(child)


@pytest.mark.parametrize(
    ("line", "message"),
    [
        ("ca --force", "require --rotate"),
        ("cluster update --storage-node w1", "require --storage"),
        ("cluster update --storage=false", "cannot be disabled"),
        ("cluster restore --dry-run", "specify the backup"),
        ("cluster restore skep.backup --context prod", "restored to a new cluster"),
        ("backup policy --schedule off --keep 3", "takes no settings"),
        ("backup destination set s3 s3:https://example.org/b --limit 1G", "only to"),
        ("backup destination set s3 --shared-credentials=false", "requires --worker-credentials"),
        ("join-token worker --package https://example.org/skep.deb", "requires --format"),
        ("join-token worker -q --format cloud-init", "cannot be used with"),
        ("node resolve-duplicate w1", "required: --keep"),
        ("node setup --engine podman --no-reload", "require --engine docker"),
    ],
)
def test_flags_that_would_be_ignored_are_rejected(shell: Shell, line: str, message: str) -> None:
    assert shell.skep(line) == 2
    assert message in shell.err


def help_text(shell: Shell, line: str) -> str:
    assert shell.skep(f"{line} --help") == 0
    return " ".join(shell.out.split())


@pytest.mark.parametrize("line", ["service create", "service update"])
def test_every_service_option_has_help(line: str) -> None:
    (command,) = (
        parser for parser in walk_commands(command_line.build()) if parser.prog == f"skep {line}"
    )
    assert [a.option_strings for a in command._actions if a.option_strings and not a.help] == []


def test_defaults_are_shown_for_create_but_not_for_update(shell: Shell) -> None:
    output = help_text(shell, "service create")
    for expected in (
        "--update-parallelism N maximum number of tasks replaced simultaneously (0 for all) "
        "(default: 1)",
        "--update-healthy-deadline DURATION maximum time for a new task to become healthy "
        "(default: 5m)",
        "(default: start-first if the service has a health check and its tasks can overlap, "
        "otherwise stop-first)",
        "--rollback-failure-action pause|continue action when the failure ratio is exceeded "
        "(default: pause)",
        "--health-interval DURATION time between health checks (default: 30s)",
        "--log-opt NAME=VALUE log retention option: max-size or max-file (default: max-size=10M, "
        "max-file=2)",
    ):
        assert expected in output
    # An update leaves unspecified settings unchanged, so it has no defaults.
    output = help_text(shell, "service update")
    assert (
        "--update-parallelism N maximum number of tasks replaced simultaneously (0 for all) --"
        in output
    )
    assert re.search(r"--env-rm NAME remove an environment variable -", output)


@pytest.mark.parametrize(
    ("line", "message"),
    [
        ("service update web --env FOO=1", "did you mean --env-add; see"),
        ("service update web --publish=80", "did you mean --publish-add; see"),
        ("service create --name x --env-add A=1 -- y", "did you mean --env"),
        ("service create --name x --limit 1 -- y", "did you mean --limit-cpu or --limit-memory or"),
        ("service create --name x --update 1 -- y", "did you mean one of --update-..."),
        ("service create --name x --replica 1 -- y", "did you mean --replicas"),
        ("service create --name x --isolation y -- y", "'--isolation' is not supported yet"),
        ("network create --ipv6 x", "'--ipv6' is not supported yet"),
        ("network rm -f x", "'-f' is not supported yet"),
        ("secret create --driver x y z", "'--driver' is not supported yet"),
        ("config create --labl a=b x y", "did you mean --label; see"),
        ("service create --name x -z -- y", "unrecognized arguments: -z"),
        ("service update web --network foo", "did you mean --network-add; see"),
        ("service update web --mode global", "unrecognized arguments: --mode"),
        (
            "service update web --with-registry-auth",
            "'--with-registry-auth' is not needed: nodes use the cluster's registry credentials",
        ),
        ("service ps -x web", "unrecognized arguments: -x"),
        ("service ls web", "unrecognized arguments: web"),
        ("service ls --frobnicate", "unrecognized arguments: --frobnicate"),
        (
            "service update x python3 -m http.server",
            "unrecognized arguments: -m; put options for the command to run after '--'",
        ),
        ("service rm web --detach=maybe", "invalid --detach value 'maybe': must be true or false"),
    ],
)
def test_unknown_option_error_suggests_alternatives(shell: Shell, line: str, message: str) -> None:
    command = " ".join(line.split()[:2])
    assert shell.skep(line) == 2
    assert message in shell.err
    assert shell.err.endswith(f"; see 'skep {command} --help'\n")
    assert shell.err.count("\n") == 1
    assert ("did you mean" in shell.err) == ("did you mean" in message)


@pytest.mark.parametrize(
    ("flags", "is_detached"),
    [
        ("--detach", True),
        ("--detach=true", True),
        ("-d=1", True),
        ("--detach=false", False),
        ("--detach=False --detach", True),
        ("-d --detach=0", False),
    ],
)
def test_boolean_flag_accepts_an_explicit_value(flags: str, is_detached: bool) -> None:
    options = parse_as(ServiceRemoveOptions, ["service", "rm", *flags.split(), "web"])
    assert (options.detach, options.refs) == (is_detached, ["web"])


@pytest.mark.parametrize(
    ("line", "canonical"),
    [
        ("service list -q", "service ls -q"),
        ("node remove w1", "node rm w1"),
        ("stack up -c x.yml", "stack deploy -c x.yml"),
        ("service create --name x -u me -w / y", "service create --name x --user me --workdir / y"),
    ],
)
def test_aliases_parse_to_the_same_options(line: str, canonical: str) -> None:
    (handler, options), (same_handler, same_options) = (
        command_line.parse(words.split()) for words in (line, canonical)
    )
    assert handler_path(handler) == handler_path(same_handler)
    assert (type(options), options) == (type(same_options), same_options)


def test_options_listed_as_unsupported_do_not_exist() -> None:
    """The CLI tells Docker users that these options are not supported yet."""
    parsers = {
        parser.prog.removeprefix("skep "): parser for parser in walk_commands(command_line.build())
    }
    for command, names in typos.UNSUPPORTED_OPTIONS.items():
        options = {name for action in parsers[command]._actions for name in action.option_strings}
        assert not names & options, command


def test_bare_group_name_and_help_command_print_help(shell: Shell) -> None:
    for line, equivalent in (("", "--help"), ("service", "service --help"), ("help", "--help")):
        assert shell.skep(line) == 0
        output = shell.out
        assert shell.skep(equivalent) == 0
        assert output == shell.out != ""
    assert shell.skep("help service create") == 0
    assert "\nexamples:\n" in shell.out


def test_first_screen_has_what_a_newcomer_needs(shell: Shell) -> None:
    assert shell.skep("help") == 0
    screen = shell.out.splitlines()[:24]
    assert " ".join(line.split()[0] for line in screen if line.startswith("  ")) == (
        "up down ps logs exec run build pull restart stop start config plan why rollback local init"
    )
    assert max(map(len, screen)) <= 80
    # A command without a category would be listed at the end.
    assert "\nother commands:\n" not in shell.out


def test_examples_parse() -> None:
    command_names = {command.prog for command in walk_commands(command_line.build())}
    for prog, lines in examples._EXAMPLES.items():
        assert prog in command_names
        for line, _ in lines:
            if not line.startswith("skep help"):
                command_line.parse(shlex.split(line)[1:])


def test_top_level_ps_accepts_a_service_a_stack_or_nothing(shell: Shell) -> None:
    assert shell.skep(f"stack deploy -c {shell.file(STACK)} shop") == 0
    clock, web = ["shop_clock.1"], ["shop_web.1", "shop_web.2", "shop_web.3"]
    for target, expected in (("", clock + web), ("-p shop", clock + web), ("shop_web", web)):
        assert [row["name"] for row in shell.rows(f"ps {target}")] == expected
    assert shell.skep("ps nope") == 1
    assert "nope" in shell.err
    assert shell.skep("scale shop_clock=2") == 0
    assert len(shell.rows("ps shop_clock")) == 2
