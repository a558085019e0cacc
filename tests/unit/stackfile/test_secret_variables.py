"""Tests variables that refer to secrets in stack files."""

from __future__ import annotations

import json

import pytest

from skep.domain.base import replace
from skep.domain.options.option import with_value
from skep.domain.spec.storage import FileReference
from skep.stackfile import stack_values
from tests.unit.stackfile.files import container, load, load_errors, service

SECRETS = """
secrets:
  db: {content: hunter2}
  shared: {external: true, name: company-token}
"""
DB = FileReference(name="shop_db", target="db", is_mounted=False)
URL = """environment: {URL: 'postgres://app:{{secret "db" | urlquery}}@db/app'}"""


@pytest.mark.parametrize("text", [container(URL), service(URL)], ids=["container", "process"])
def test_a_variable_uses_a_secret_without_mounting_it(text: str) -> None:
    stack = load(text + SECRETS)
    assert stack.only.task.run.secrets == (DB,)
    assert stack.only.task.run.env == (("URL", 'postgres://app:{{secret "db" | urlquery}}@db/app'),)
    assert [(item.name, item.data) for item in stack.read.secrets] == [("shop_db", b"hunter2")]
    assert stack.warnings == stack.notes == ()


def test_a_secret_can_be_both_mounted_and_a_variable() -> None:
    stack = load(container(URL, "secrets: [db]", top=SECRETS))
    assert stack.only.task.run.secrets == (FileReference(name="shop_db", target="db"), DB)


def test_a_hook_can_use_an_external_secret() -> None:
    hook = """post_start: [{command: x, environment: {A: '{{secret "shared"}}'}}]"""
    (use,) = load(container(hook, top=SECRETS)).only.task.run.secrets
    assert use == FileReference(name="company-token", target="shared", is_mounted=False)


def test_an_undefined_secret_is_an_error_at_the_variable() -> None:
    (error,) = load_errors(container("environment:", """  A: '{{secret "dbb"}}'""", top=SECRETS))
    assert error.startswith("a.yml:6:10: secret 'dbb' is not defined")


@pytest.mark.parametrize(
    "value",
    [
        "{{secret db}}",
        "{{ secret ''db'' }}",
        '{{secrets "db"}}',
        '{{Secret "db"}}',
        '{{secret "db"}',
    ],
)
def test_a_mistyped_reference_is_not_passed_on_as_text(value: str) -> None:
    (error,) = load_errors(container(f"environment: {{A: '{value}'}}", top=SECRETS))
    assert "template at character 1" in error


@pytest.mark.parametrize("value", ['{{ with secret "kv/db" }}x{{ end }}', "{{ secret | trim }}"])
def test_templates_of_other_tools_are_passed_on(value: str) -> None:
    assert load(container(f"environment: {{A: '{value}'}}")).only.task.run.secrets == ()


@pytest.mark.parametrize(
    "line",
    [
        """command: [redis-server, --requirepass, '{{secret "db"}}']""",
        """healthcheck: {test: 'redis-cli -a {{secret "db"}} ping'}""",
        """labels: {a: '{{secret "db"}}'}""",
        """deploy: {labels: {a: '{{ secret "db" | urlquery }}'}}""",
        """hostname: '{{secret "db"}}'""",
        """post_start: [{command: [echo, '{{secret "db"}}']}]""",
        """logging: {driver: splunk, options: {splunk-token: '{{secret "db"}}'}}""",
    ],
)
def test_a_reference_outside_the_environment_is_rejected(line: str) -> None:
    (error,) = load_errors(container(line, top=SECRETS))
    assert "is only supported in the values of environment variables" in error


def test_a_rendered_stack_shows_the_reference_and_reads_back() -> None:
    both = """environment: {A: '{{secret "db"}}', B: '{{secret "shared"}}'}"""
    stack = load(container(both, "secrets: [shared]", top=SECRETS))
    values = stack_values(stack.spec, stack.read.origins)
    assert values["services"]["a"]["environment"]["B"] == '{{secret "shared"}}'
    assert values["services"]["a"]["secrets"] == ["shared"]
    assert load(json.dumps(values)).spec == stack.spec


def test_services_that_use_one_key_for_different_secrets_are_rendered_with_two_keys() -> None:
    stack = load(container(URL, top=SECRETS))
    other = with_value(stack.only, "task.run.secrets", (replace(DB, name="shop_db-2"),))
    spec = replace(stack.spec, services=(stack.only, replace(other, name="shop_b")))
    services = load(json.dumps(stack_values(spec))).spec.services
    assert [item.task.run.secrets[0].name for item in services] == ["shop_db", "shop_db-2"]


@pytest.mark.parametrize(
    ("value", "content", "advice"),
    [
        ('{{secret "db"}}', "hunter2\n", "| trim"),
        ('{{secret "db" | trim}}', "hunter2\n", ""),
        ('{{secret "db"}}', "hunter2\nline\n", ""),
        ('db://app:{{secret "db"}}@db/app', "hunter2/@", "| urlquery"),
        ('db://app:{{secret "db"}}@db/app', "hunter2%40", ""),
        ('db://app:{{secret "db" | urlquery}}@db/app', "hunter2/@", ""),
        ('https://hooks/{{secret "db"}}', "hunter2/a", ""),
    ],
)
def test_a_value_that_is_probably_unintended_causes_a_warning(
    value: str, content: str, advice: str
) -> None:
    top = f"secrets: {{db: {{content: {json.dumps(content)}}}}}"
    warnings = "".join(load(container(f"environment: {{A: '{value}'}}", top=top)).warnings)
    assert (advice in warnings, bool(warnings), "hunter2" in warnings) == (
        True,
        bool(advice),
        False,
    )
