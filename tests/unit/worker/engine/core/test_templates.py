from __future__ import annotations

import pytest

from skep.domain.base import ServiceId, TaskId
from skep.domain.messages.session import Assignment
from skep.domain.options.templates import TemplateValues, check_templates, expand, expand_run
from skep.domain.principal import CLUSTER_PRINCIPAL
from skep.domain.rows.objects import Task
from skep.domain.spec.service import HealthCheck, RunSpec, ServiceSpec, TaskSpec
from skep.errors import Rejected
from skep.worker.engine.core.template_values import build_template_values
from skep.worker.engine.protocol import NodeFacts

VALUES = build_template_values(
    Assignment(
        task=Task(
            id=TaskId("t1"),
            service_id=ServiceId("s1"),
            service_name="shop_web",
            revision=3,
            slot=2,
            address="127.9.16.1",
        ),
        spec=ServiceSpec(
            name="shop_web",
            task=TaskSpec(run=RunSpec()),
            labels=(("a.b", "dotted"), ("tier", "front")),
        ),
        stack="shop",
        principal=CLUSTER_PRINCIPAL,
    ),
    NodeFacts(node_id="n1", hostname="host-1", address="127.9.0.1", arch="x86_64"),
)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("text", "expanded"),
    [
        ("plain { text } }}", "plain { text } }}"),
        ("{{.Task.Address}}:80", "127.9.16.1:80"),
        ("{{ .Task.ID }}", "t1"),
        ("{{.Task.Name}}", "shop_web.2.t1"),
        ("{{.Task.Slot}}{{.Task.Slot}}", "22"),
        ("{{.Node.ID}}", "n1"),
        ("{{.Node.Hostname}}", "host-1"),
        ("{{.Node.Address}}", "127.9.0.1"),
        ("{{.Node.Platform.OS}}/{{.Node.Platform.Architecture}}", "linux/x86_64"),
        ("{{.Service.ID}} {{.Service.Name}}", "s1 shop_web"),
        ("{{.Stack.Name}}", "shop"),
        ("{{.Service.Labels.tier}}", "front"),
        ('{{index .Service.Labels "a.b"}}', "dotted"),
        ("{{ index .Service.Labels `a.b` }}", "dotted"),
        ('{{index .Service.Labels "none"}}', ""),
        ("a {{- .Task.Slot -}} b", "a2b"),
        ('{{"{{"}} .State {{"}}"}}', "{{ .State }}"),
        ("{{`{{.State}}`}}", "{{.State}}"),
    ],
)
def test_known_templates(text: str, expanded: str) -> None:
    assert expand(text, VALUES, "f") == expanded


@pytest.mark.parametrize(
    "text",
    ["{{.Task.Adress}}", "{{.Service.Labels}}", "{{}}", "{{.Task.ID", '{{printf "x"}}', "{{ID}}"],
)
def test_unknown_template_error_lists_supported_templates(text: str) -> None:
    with pytest.raises(Rejected) as caught:
        expand("x " + text, VALUES, "spec.task.run.args[1]")
    assert caught.value.field == "spec.task.run.args[1]"
    assert "template at character 3;" in str(caught.value)
    assert "{{.Task.ID}}" in str(caught.value) or "unclosed template" in str(caught.value)


def test_all_run_spec_fields_are_expanded() -> None:
    run = RunSpec(
        command=("serve", "{{.Task.Address}}"),
        args=("{{.Task.Slot}}",),
        env=(("{{.Task.ID}}", "{{.Task.ID}}"),),
        working_dir="/{{.Task.ID}}",
        health=HealthCheck(test=("CMD", "curl", "http://{{.Task.Address}}/")),
    )
    assert expand_run(run, VALUES) == RunSpec(
        command=("serve", "127.9.16.1"),
        args=("2",),
        env=(("{{.Task.ID}}", "t1"),),
        working_dir="/t1",
        health=HealthCheck(test=("CMD", "curl", "http://127.9.16.1/")),
    )


@pytest.mark.parametrize(
    ("run", "field"),
    [
        (RunSpec(command=("a", "{{x}}")), "spec.task.run.command[1]"),
        (RunSpec(args=("{{x}}",)), "spec.task.run.args[0]"),
        (RunSpec(env=(("NAME", "{{x}}"),)), "spec.task.run.env.NAME"),
        (RunSpec(health=HealthCheck(test=("CMD", "{{x}}"))), "spec.task.run.health.test[1]"),
    ],
)
def test_spec_is_validated_without_a_task(run: RunSpec, field: str) -> None:
    with pytest.raises(Rejected) as caught:
        check_templates(run)
    assert caught.value.field == field


def test_supported_templates_expand_without_a_task() -> None:
    check_templates(RunSpec(command=("{{.Task.Address}} {{.Stack.Name}}",)))
    assert expand("{{.Task.Address}}", TemplateValues(), "f")
