"""Files that other tools write mean the same as their handwritten equivalents."""

from __future__ import annotations

import pytest

from skep.domain.options.templates import TemplateValues, expand_run
from skep.stackfile import ReadOptions, nodes, read
from tests.unit.stackfile.files import container, load, load_errors, texts

SECRET = "secrets: {key: {file: site.conf}}"
DAY_NS = 86_400 * 10**9


@pytest.mark.slow
@pytest.mark.parametrize(
    ("written", "meant"),
    [
        ("environment: !!map {A: !!str 010, B: !!str null}", "environment: [A=010, B=null]"),
        ("environment: {A: !!int '0x10', B: !!bool True}", "environment: [A=16, B=true]"),
        ("environment: {A: !!null '', B: !!binary aGk=}", "environment: [A, B=hi]"),
        ("environment: {A: !!timestamp 2020-01-01}", "environment: [A=2020-01-01]"),
        ("environment: {A: !unsafe a, B: !!python/unicode b}", "environment: [A=a, B=b]"),
        ("command: !!seq [a]", "command: a"),
        ("!!merge <<: {user: app}", "user: app"),
        ("<<: {user: &php8.3 app, hostname: *php8.3}", "<<: {user: app, hostname: app}"),
        ("read_only: y", "read_only: true"),
        ("mem_limit: 1.073741824e+09", "mem_limit: 1g"),
        ("mem_limit: .5g", "mem_limit: 512m"),
        ("cpus: 0.29999999999999999", "cpus: 0.3"),
        ("scale: 2.0", "scale: 2"),
        ("ulimits: {nofile: 65_536, nproc: 0x10}", "ulimits: {nofile: 65536, nproc: 16}"),
        ("stop_grace_period: 1w1.5d", "stop_grace_period: 204h"),
        ("healthcheck: {test: x, interval: 1d}", "healthcheck: {test: x, interval: 24h}"),
        ("deploy: {restart_policy: {window: 1w}}", "deploy: {restart_policy: {window: 168h}}"),
        ("deploy: {resources: {limits: {pids: -1}}}", "deploy: {}"),
        ("cpu_quota: -1", ""),
        ("ports: ['0:80', {target: 81, published: '0'}]", "ports: [80, 81]"),
        ("ports: ['::1:8080:80']", "ports: ['[::1]:8080:80']"),
        ("ports: ['80:80', '80:80']", "ports: ['80:80']"),
        ("volumes: ['/a:/b', '/a:/b']", "volumes: ['/a:/b']"),
        ("extra_hosts: ['a=10.0.0.1,10.0.0.2']", "extra_hosts: {a: [10.0.0.1, 10.0.0.2]}"),
        ("use_api_socket: false", ""),
        ("networks: {default: {link_local_ips: []}}", ""),
        ("pull_policy: refresh", ""),
    ],
)
def test_equivalent_notations(written: str, meant: str) -> None:
    loaded = load(container(written))
    assert loaded.spec == load(container(meant)).spec
    assert not loaded.warnings


@pytest.mark.parametrize(
    ("text", "mode"),
    [
        *(("256", 0o400), ("288", 0o440), ("420", 0o644), ("511", 0o777), ("1023", 0o1777)),
        *(("400", 0o400), ("440", 0o440), ("500", 0o500), ("711", 0o711), ("1777", 0o1777)),
        *(("'256'", 0o256), ("0420", 0o420), ("!!int 0o420", 0o420)),
    ],
)
def test_file_modes_in_decimal_and_octal(text: str, mode: int) -> None:
    file = container(f"secrets: [{{source: key, mode: {text} }}]", top=SECRET)
    assert load(file).only.task.run.secrets[0].mode == mode


@pytest.mark.parametrize(
    ("written", "meant", "warning"),
    [
        ("user: !vault app", "user: app", "a.yml:5:11: this YAML tag is ignored"),
        (
            "volumes: ['/a:/c', '/b:/c/']",
            "volumes: ['/b:/c/']",
            "5:15: this entry is",
        ),
        ("devices: [/dev/a, '/dev/b:/dev/a']", "devices: ['/dev/b:/dev/a']", "is ignored"),
        ("volumes: [{target: /a, volume: {labels: {a: b}}}]", "volumes: [/a]", "'labels' is"),
        ("cpu_count: 2", "", "only applies to Windows"),
        ("volumes: [{target: /a, bind: {propagation: shared}}]", "volumes: [/a]", "'bind' is"),
    ],
)
def test_ignored_parts_cause_a_warning(written: str, meant: str, warning: str) -> None:
    loaded = load(container(written))
    assert loaded.spec == load(container(meant)).spec
    assert [warning in line for line in loaded.warnings] == [True]


@pytest.mark.parametrize("value", ["/w==", "x"])
def test_binary_value_must_be_text(value: str) -> None:
    (error,) = load_errors(container(f"user: !!binary {value}"))
    assert error.startswith("a.yml:5:11: a !!binary value must be UTF-8 text")


@pytest.mark.parametrize(
    ("lines", "interval_ns", "is_ignored"),
    [
        (["pull_policy: daily"], DAY_NS, False),
        (["pull_policy: weekly"], 7 * DAY_NS, False),
        (["pull_policy: every_1w2d"], 9 * DAY_NS, False),
        (["pull_policy: refresh", "pull_refresh_after: 2d"], 2 * DAY_NS, False),
        (["pull_policy: daily", "pull_refresh_after: 2d"], DAY_NS, True),
        (["pull_policy: always", "pull_refresh_after: 2d"], 0, True),
    ],
)
def test_pull_intervals(lines: list[str], interval_ns: int, is_ignored: bool) -> None:
    loaded = load(container(*lines))
    assert loaded.only.task.run.container.pull_refresh_ns == interval_ns
    assert bool(loaded.warnings) == is_ignored


@pytest.mark.parametrize("value", ["{{ .Email }}", "Hi {{name}} {{", '{"a":{{b}}}', "{{{x}}}"])
def test_variable_can_hold_a_template_for_the_application(value: str) -> None:
    run = load(container(f"environment: {{A: !unsafe '{value}', B: '{{{{.Task.Slot}}}}'}}"))
    assert expand_run(run.only.task.run, TemplateValues()).env == (("A", value), ("B", "1"))


@pytest.mark.parametrize("value", ["{{.Task.Slt}}", "{{ task.slot }}", "{{vip web}}"])
def test_misspelled_template_in_a_variable_is_rejected(value: str) -> None:
    (error,) = load_errors(container(f"environment: {{A: '{value}'}}"))
    assert "unknown template" in error


DOCUMENTS = """\
%YAML 1.1
---
# Source: empty.yaml
---
services: {web: {image: &image web, user: app, dns: [10.0.0.1]}}
...
---
services: {web: {user: !reset null, dns: [10.0.0.2], hostname: *image}}
---
"""


@pytest.mark.parametrize(
    "file",
    [DOCUMENTS, "include: [b.yml]", "services: {web: {extends: {file: b.yml, service: web}}}"],
    ids=["main", "include", "extends"],
)
def test_documents_are_merged_like_files(file: str) -> None:
    options = ReadOptions({}, name="shop", directory="/srv", open=lambda _: DOCUMENTS.encode())
    merged = "services: {web: {image: web, hostname: web, dns: [10.0.0.1, 10.0.0.2]}}"
    assert read(texts(file), options).spec == load(merged).spec


def test_documents_are_limited(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(nodes, "DOCUMENT_LIMIT", 2)
    assert "too many YAML documents" in load_errors("--- {}\n" * 3)[0]
    monkeypatch.setattr(nodes, "NODE_LIMIT", 6)
    assert "more than 6 YAML nodes" in load_errors("--- &a {a: [b, c]}\n--- *a\n")[0]
