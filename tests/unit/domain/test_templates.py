"""`{{vip "web"}}`: which names a spec asks for, and what stands for them."""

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


def test_the_names_that_a_spec_asks_for_are_found_each_once() -> None:
    assert referenced_vips(RUN) == ("web", "db", "api", "cache")
    assert referenced_vips(RunSpec(args=("{{.Task.ID}}", "vip"))) == ()


def test_addresses_stand_for_names() -> None:
    found = expand_run(RUN, VALUES)
    assert found.command == ("serve", "10.0.1.2:80")
    assert found.args == ("10.0.1.3", "10.0.1.2", '{{vip "no"}}')
    assert found.env == (("API", "http://10.0.1.4/1"),)
    assert found.health is not None
    assert found.health.test == ("CMD-SHELL", "probe10.0.1.580")


def test_a_name_without_an_address_is_refused_where_it_stands() -> None:
    with pytest.raises(Rejected, match=r"^spec\.task\.run\.args\[0\]: no virtual IP .*'db'"):
        expand_run(RUN, TemplateValues(vips=VALUES.vips[3:]))


def test_any_name_may_be_in_a_spec_but_not_any_form() -> None:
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
def test_what_templates_can_not_say_is_refused(text: str) -> None:
    with pytest.raises(Rejected, match=r"^f: "):
        expand(text, VALUES, "f")


@given(st.text(alphabet='{}"`-() .aTSlotifelsend', max_size=60) | st.text())
def test_any_text(text: str) -> None:
    caught = None
    found = ""
    try:
        found = expand(text, VALUES, "f")
    except Rejected as error:
        caught = str(error)
    assert caught is None or caught.startswith("f: ")
    assert caught or "{{" in text or found == text


def test_what_a_volume_is_made_with_has_templates() -> None:
    slot = "{{.Task.Slot}}"
    mount = Mount(
        kind=MountKind.VOLUME,
        source=f"data-{slot}",
        target=f"/data/{slot}",
        labels=(("slot", slot),),
        driver_options=(("device", f":/export/{slot}"),),
    )
    (found,) = expand_run(RunSpec(mounts=(mount,)), VALUES).mounts
    assert (found.source, found.target) == ("data-1", "/data/1")
    assert (found.labels, found.driver_options) == ((("slot", "1"),), (("device", ":/export/1"),))
