"""Tests for template expansion, including `{{vip "web"}}` references."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from skep.domain.options.templates import (
    TemplateValues,
    check_templates,
    expand,
    expand_run,
    referenced_vips,
)
from skep.domain.spec.service import HealthCheck, RunSpec
from skep.domain.spec.storage import Mount, MountKind
from skep.errors import Rejected

RUN = RunSpec(
    command=("serve", '{{ vip "web" }}:80'),
    args=("{{vip `db`}}", '{{vip "web"}}', '{{"{{"}}vip "no"{{"}}"}}'),
    env=(("API", 'http://{{vip "api"}}/{{.Task.Slot}}'),),
    health=HealthCheck(test=("CMD-SHELL", 'probe {{- vip "cache" -}} 80')),
)
VALUES = TemplateValues(
    vips=(("api", "10.0.1.4"), ("cache", "10.0.1.5"), ("db", "10.0.1.3"), ("web", "10.0.1.2"))
)


def test_referenced_vips_are_deduplicated() -> None:
    assert referenced_vips(RUN) == ("web", "db", "api", "cache")
    assert referenced_vips(RunSpec(args=("{{.Task.ID}}", "vip"))) == ()


def test_vip_references_expand_to_addresses() -> None:
    expanded = expand_run(RUN, VALUES)
    assert expanded.command == ("serve", "10.0.1.2:80")
    assert expanded.args == ("10.0.1.3", "10.0.1.2", '{{vip "no"}}')
    assert expanded.env == (("API", "http://10.0.1.4/1"),)
    assert expanded.health is not None
    assert expanded.health.test == ("CMD-SHELL", "probe10.0.1.580")


def test_unknown_vip_is_rejected_with_field_path() -> None:
    with pytest.raises(Rejected, match=r"^spec\.task\.run\.args\[0\]: no virtual IP .*'db'"):
        expand_run(RUN, TemplateValues(vips=VALUES.vips[3:]))


def test_validation_checks_vip_syntax_but_not_names() -> None:
    check_templates(RUN)
    for text in ("{{vip}}", '{{vip ""}}', "{{vip web}}", '{{vip "a" "b"}}', '{{vip "a"'):
        with pytest.raises(Rejected) as caught:
            check_templates(RunSpec(args=("x", text)))
        assert caught.value.field == "spec.task.run.args[1]"
    with pytest.raises(Rejected, match=r'\{\{vip "NAME"\}\}'):
        expand("{{.Nope}}", VALUES, "f")


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ('{{if eq .Task.Slot "1"}}first{{else}}other{{end}}!', "first!"),
        ('{{if eq .Task.Slot 2 3}}a{{else if eq "1" .Task.Slot}}b{{else}}c{{end}}', "b"),
        ("{{if .Service.Labels.tier}}x{{end}}y", "y"),
        ("a {{- if .Task.ID -}} b {{- if .Stack.Name}}c{{end}} {{end -}} d", "ab d"),
        ('{{eq "a" "b"}} {{eq (index .Service.Labels "x") ""}}', "false true"),
    ],
)
def test_branches(text: str, expected: str) -> None:
    assert expand(text, VALUES, "f") == expected


@pytest.mark.parametrize(
    "text",
    [
        "{{if}}a{{end}}",
        "{{if .Task.ID}}a",
        "{{if .Task.ID}}a{{else}}b{{else}}c{{end}}",
        "{{else}}",
        "{{end}}",
        "{{range .Task.ID}}a{{end}}",
        '{{env "A"}}',
        '{{printf "%s" .Task.ID}}',
        "{{eq .Task.ID}}",
        "{{.Task.ID | upper}}",
        "{{if .Nope}}{{end}}",
        "{{if .Task.ID}}" * 17 + "{{end}}" * 17,
    ],
)
def test_unsupported_template_syntax_is_rejected(text: str) -> None:
    with pytest.raises(Rejected, match=r"^f: "):
        expand(text, VALUES, "f")


@given(st.text(alphabet='{}"`-() .aTSlotifelsend', max_size=60) | st.text())
def test_arbitrary_text_is_expanded_or_rejected(text: str) -> None:
    caught = None
    expanded = ""
    try:
        expanded = expand(text, VALUES, "f")
    except Rejected as error:
        caught = str(error)
    assert caught is None or caught.startswith("f: ")
    assert caught or "{{" in text or expanded == text


def test_templates_expand_in_volume_options() -> None:
    slot = "{{.Task.Slot}}"
    mount = Mount(
        kind=MountKind.VOLUME,
        source=f"data-{slot}",
        target=f"/data/{slot}",
        labels=(("slot", slot),),
        driver_options=(("device", f":/export/{slot}"),),
    )
    (expanded,) = expand_run(RunSpec(mounts=(mount,)), VALUES).mounts
    assert (expanded.source, expanded.target) == ("data-1", "/data/1")
    assert (expanded.labels, expanded.driver_options) == (
        (("slot", "1"),),
        (("device", ":/export/1"),),
    )
