"""Tests for `skep config`, `secret`, `registry` and `volume`, and for their use in stacks."""

from __future__ import annotations

import base64
import getpass
import io
import json
import sys
from typing import Any

import pytest

from skep.cli.commands import stack as stack_commands
from skep.domain.base import ConfigId, VolumeId, pairs, replace
from skep.domain.messages.control import CreateServiceRequest, WatchAction, WatchEvent
from skep.domain.messages.files import SecretView
from skep.domain.rows.objects import Config, Registry, Secret, Service, Volume
from skep.domain.spec.service import DOCKER, RunSpec, ServiceMode, ServiceSpec, StackSpec, TaskSpec
from skep.domain.spec.storage import ConfigSpec, FileReference, Mount, MountKind, SecretSpec
from skep.explain.changes import ClusterSnapshot
from skep.stackfile import ParsedStack
from tests.support.inprocess.shell import Shell, columns
from tests.support.ledger import build_ledger, copy_on, lost_with
from tests.unit.stackfile.files import with_file_location

SECRET_VALUE = "xyzzy-swordfish"


def set_stdin(monkeypatch: pytest.MonkeyPatch, data: bytes) -> None:
    monkeypatch.setattr(sys, "stdin", io.TextIOWrapper(io.BytesIO(data)))


def spec_with_files(
    name: str = "web", configs: tuple[str, ...] = (), secrets: tuple[str, ...] = ()
) -> ServiceSpec:
    run = RunSpec(
        image="app",
        command=("serve",),
        configs=tuple(FileReference(name=file_name) for file_name in configs),
        secrets=tuple(FileReference(name=file_name, target=file_name) for file_name in secrets),
    )
    return ServiceSpec(name=name, task=TaskSpec(run=run, engine=DOCKER))


def create_service(shell: Shell, spec: ServiceSpec) -> None:
    request = CreateServiceRequest(request_id=f"create {spec.name}", spec=spec)
    shell.cluster.call("CreateService", request, Service)


# ------------------------------------------------------------------------ configs and secrets


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["config", "secret"])
def test_template_config_or_secret(shell: Shell, kind: str) -> None:
    path = shell.file("slot {{.Task.Slot}}")
    assert shell.skep(f"{kind} create --template-driver golang a {path}") == 0, shell.err
    assert shell.rows(f"{kind} ls")[0]["is_template"] is True
    path = shell.file("hidden {{.Hidden}}")
    assert shell.skep(f"{kind} create --template-driver golang b {path}") == 2
    assert "unknown template" in shell.err
    assert "Hidden" not in shell.err


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["config", "secret"])
def test_config_or_secret_lifecycle(shell: Shell, kind: str) -> None:
    path = shell.file("hello\n", "hello.txt")
    assert shell.skep(f"{kind} create --label team=shop -l a=b hello {path}") == 0, shell.err
    rows: list[Config | Secret] = [
        *shell.cluster.all(Config),
        *shell.cluster.all(Secret),
    ]
    [row] = rows
    assert shell.out == f"{row.id}\n"
    assert (row.name, row.spec.data) == ("hello", b"hello\n")
    assert row.spec.labels == (("a", "b"), ("team", "shop"))
    assert not row.spec.is_template
    assert shell.skep(f"{kind} create hello {path}") == 5
    assert f"a {kind} named 'hello' already exists and cannot be modified" in shell.err
    assert shell.skep(f"{kind} ls") == 0
    header, listed = shell.out.splitlines()
    assert columns(header) == ["ID", "NAME", "CREATED", "UPDATED", "SERVICES"]
    assert columns(listed)[:2] == [row.id[:12], "hello"]
    assert columns(listed)[-1] == "0"
    assert shell.skep(f"{kind} ls -q") == 0
    assert shell.out == f"{row.id}\n"
    create_service(
        shell,
        spec_with_files(configs=("hello",))
        if kind == "config"
        else spec_with_files(secrets=("hello",)),
    )
    assert shell.skep(f"{kind} rm hello") == 5
    assert f"{kind} 'hello' is used by service web; remove or update that service" in shell.err
    assert shell.rows(f"{kind} ls")[0]["services"] == 1
    assert shell.skep("service rm web") == 0
    assert shell.skep(f"{kind} rm {row.id[:12]}") == 0
    assert shell.out == "hello\n"
    assert shell.rows(f"{kind} list") == []
    assert shell.skep(f"{kind} remove hello") == 1
    assert f"{kind} 'hello' not found" in shell.err


def test_content_can_be_read_from_stdin(shell: Shell, monkeypatch: pytest.MonkeyPatch) -> None:
    set_stdin(monkeypatch, b"a\x00\xff\n")
    assert shell.skep("config create x -") == 0, shell.err
    [row] = shell.cluster.all(Config)
    assert row.spec.data == b"a\x00\xff\n"


def test_invalid_configs_and_secrets_are_rejected(
    shell: Shell, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert shell.skep(f"config create x {shell.directory}/nosuch") == 2
    assert "nosuch: No such file or directory" in shell.err
    assert shell.skep(f"config create .x {shell.file('1')}") == 2
    assert "error: invalid config name '.x'" in shell.err
    assert shell.skep(f"secret create x {shell.file('')}") == 2
    assert "secret 'x' is empty" in shell.err
    big = shell.file("x" * (500 * 1024 + 1), "big")
    assert shell.skep(f"secret create x {big}") == 2
    assert "big: file exceeds the limit of 512000 bytes (500 KiB)" in shell.err
    assert shell.skep(f"config create x {big}") == 0
    set_stdin(monkeypatch, b"x" * (1000 * 1024 + 1))
    assert shell.skep("config create y -") == 2
    assert "config 'y' is too large: 1024001 bytes, the limit is 1024000" in shell.err
    assert shell.skep(f"config create --label =a z {big}") == 2


@pytest.mark.parametrize("kind", ["config", "secret"])
def test_config_and_secret_ls_filters(shell: Shell, kind: str) -> None:
    for name, labels in (("web-a", "--label tier=1"), ("web-b", ""), ("db", "--label tier=2")):
        assert shell.skep(f"{kind} create {labels} {name} {shell.file(name)}") == 0

    def names(line: str) -> list[object]:
        return [row["name"] for row in shell.rows(f"{kind} ls {line}")]

    assert names("") == ["db", "web-a", "web-b"]
    assert names("--filter name=web") == ["web-a", "web-b"]
    assert names("-f label=tier") == ["db", "web-a"]
    assert names("-f label=tier=2 -f name=web") == []
    assert shell.skep(f"{kind} ls -f stack=nosuch") == 1
    assert "stack 'nosuch' not found" in shell.err
    assert shell.skep(f"{kind} ls -f tier=2") == 2
    assert "must be one of name=, id=, label=, stack=" in shell.err


def test_config_inspect_shows_its_content(shell: Shell) -> None:
    path = shell.file("one\n\ttwo \x1b[2J\n")
    shell.skep(f"config create --label a=b conf {path}")
    assert shell.skep("config inspect --pretty conf") == 0, shell.err
    output = shell.out.splitlines()
    assert output[0].startswith("ID:  ")
    assert output[1].split() == ["Name:", "conf"]
    assert output[2:4] == ["Labels:", " a:                      b"]
    assert output[4].startswith("Created at:")
    assert output[-3:] == ["Data:", "one", "\ttwo  [2J"]
    assert shell.skep("config inspect conf") == 0
    [inspected] = json.loads(shell.out)
    content = base64.b64decode(inspected["config"]["spec"]["data"])
    assert content == b"one\n\ttwo \x1b[2J\n"
    assert shell.skep("config inspect conf -f", "{{.Spec.Name}} {{.Spec.Data}}") == 0
    assert shell.out == f"conf {base64.b64encode(content).decode()}\n"
    assert shell.skep("config inspect --format yaml conf") == 0
    assert "name: conf" in shell.out
    assert shell.skep("config inspect --pretty -f {{.ID}} conf") == 2
    assert shell.skep("config inspect nosuch") == 1
    (shell.directory / "b").write_bytes(b"\xff\xfe\x00")
    shell.skep(f"config create bytes {shell.directory}/b")
    shell.skep("config inspect --pretty bytes")
    assert shell.out.endswith(
        "Data:\n(3 bytes of binary data; use --format json to get them as base64)\n"
    )


def test_secret_content_is_never_shown(shell: Shell, monkeypatch: pytest.MonkeyPatch) -> None:
    path = shell.file(SECRET_VALUE, "key")
    set_stdin(monkeypatch, SECRET_VALUE.encode())
    output = ""
    for line in (
        f"secret create key {path}",
        f"secret create key {path}",
        f"secret create k/ey {path}",
        "registry login -u me --password-stdin",
        "secret ls",
        "secret ls --format json",
        "secret inspect key",
        "secret inspect --pretty key",
        "secret inspect --format yaml key",
        "secret inspect -f {{.Spec.Name}} key",
        "secret inspect -f {{.Spec.Data}} key",
        "registry ls",
        "registry ls --format yaml",
        "secret rm key",
    ):
        shell.skep(line)
        output += shell.out + shell.err
    assert "unknown field .Spec.Data; .Spec has Name, Labels" in output
    assert output.count("key\n") >= 3
    encodings = (SECRET_VALUE, base64.b64encode(SECRET_VALUE.encode()).decode())
    assert not [encoded for encoded in encodings if encoded in output]


# -------------------------------------------------------------------------------- registries


def test_registry_credentials_lifecycle(shell: Shell, monkeypatch: pytest.MonkeyPatch) -> None:
    set_stdin(monkeypatch, f"{SECRET_VALUE}\n".encode())
    assert shell.skep("registry login -u me --password-stdin https://index.docker.io/v1/") == 0
    assert shell.out == "docker.io\n"
    assert "nodes will log in to docker.io as me" in shell.err
    [row] = shell.cluster.all(Registry)
    assert (row.username, row.password) == ("me", SECRET_VALUE)
    assert shell.skep("registry login -u you -p pw reg.example.com:5000") == 0
    assert "skep: warning: using --password is insecure" in shell.err
    assert shell.skep("registry ls") == 0
    header, first, second = shell.out.splitlines()
    assert columns(header) == ["REGISTRY", "USERNAME", "UPDATED"]
    assert columns(first)[:2] == ["docker.io", "me"]
    assert columns(second)[:2] == ["reg.example.com:5000", "you"]
    assert shell.skep("registry ls -q") == 0
    assert shell.out == "docker.io\nreg.example.com:5000\n"
    assert shell.skep("registry logout reg.example.com:5000") == 0
    assert shell.skep("registry logout") == 0
    assert shell.out == "docker.io\n"
    assert shell.skep("registry logout") == 1
    assert "registry 'docker.io' not found" in shell.err


def test_password_is_prompted_without_echo(shell: Shell, monkeypatch: pytest.MonkeyPatch) -> None:
    class Terminal(io.StringIO):
        def isatty(self) -> bool:
            return True

    prompts: list[str] = []

    def fake_getpass(prompt: str, stream: object) -> str:
        prompts.append(prompt)
        return SECRET_VALUE

    monkeypatch.setattr(sys, "stdin", Terminal("me\n"))
    monkeypatch.setattr(getpass, "getpass", fake_getpass)
    assert shell.skep("registry login") == 0, shell.err
    assert prompts == ["Password: "]
    assert shell.err.startswith("Username: ")
    [row] = shell.cluster.all(Registry)
    assert (row.username, row.password) == ("me", SECRET_VALUE)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("line", "message"),
    [
        ("login", "cannot prompt without a terminal; use --username"),
        ("login -u me", "cannot prompt without a terminal; use --password-stdin"),
        ("login --password-stdin", "--password-stdin requires --username"),
        ("login -u me -p x --password-stdin", "are mutually exclusive"),
        ("login -u me -p x not/a//registry:x", ""),
        ("login -u me -p x", ""),
        ("login -u me --password-stdin", "password: required"),
        ("login -u me -p x a,b", "name: invalid registry address 'a,b'"),
        ("login --pasword-stdin", "did you mean --password-stdin"),
    ],
)
def test_registry_login_validates_its_arguments(
    shell: Shell, monkeypatch: pytest.MonkeyPatch, line: str, message: str
) -> None:
    set_stdin(monkeypatch, b"\n")
    assert shell.skep(f"registry {line}") == (2 if message else 0)
    assert message in shell.err


# ----------------------------------------------------------------------------------- volumes


def add_volume(shell: Shell, name: str, *locations: tuple[str, int, str], **fields: Any) -> None:
    row = Volume(
        id=VolumeId(f"{name}-id"),
        name=name,
        ledger=build_ledger(*(copy_on(node, service, slot) for service, slot, node in locations)),
        **fields,
    )
    shell.cluster.put(row)


def test_volume_ls_inspect_and_rm(shell: Shell) -> None:
    add_volume(shell, "data", ("db", 1, "w1-id"), ("db", 2, "w2-id"))
    add_volume(shell, "old")
    add_volume(shell, "cache", ("agent", 2, "w1-id"))
    shell.cluster.freeze()
    run = RunSpec(
        image="app",
        command=("keep",),
        mounts=(Mount(kind=MountKind.VOLUME, source="data", target="/data"),),
    )
    create_service(shell, ServiceSpec(name="db", task=TaskSpec(run=run, engine=DOCKER)))
    agent = TaskSpec(run=RunSpec(command=("keep",)))
    create_service(shell, ServiceSpec(name="agent", task=agent, mode=ServiceMode.GLOBAL))
    assert shell.skep("volume ls") == 0
    header, cache, data, old = shell.out.splitlines()
    assert columns(cache) == ["cache", "local", "w1 (agent.w1)", "0"]
    assert columns(header) == ["NAME", "DRIVER", "NODES", "SERVICES"]
    assert columns(data) == ["data", "local", "w1 (db.1), w2 (db.2)", "1"]
    assert old.split() == ["old", "local", "0"]
    for line, expected in (
        ("-f name=d", "data\n"),
        ("-f node=w2", "data\n"),
        ("-f node=w3", ""),
        ("-f dangling=true", "cache\nold\n"),
        ("-f dangling=false", "data\n"),
    ):
        assert shell.skep(f"volume ls -q {line}") == 0
        assert shell.out == expected, line
    assert shell.skep("volume ls -f dangling=so") == 2
    assert shell.skep("volume inspect data") == 0
    [inspected] = json.loads(shell.out)
    assert inspected["services"] == ["db"]
    assert inspected["volume"]["ledger"]["copies"][0]["node_id"] == "w1-id"
    assert shell.skep("volume rm data") == 5
    assert "volume 'data' is used by service db" in shell.err
    assert shell.skep("volume rm old") == 2
    assert shell.skep("volume rm -y old") == 0
    assert shell.out == "old\n"


def test_a_volume_is_not_listed_under_the_former_name_of_its_service(shell: Shell) -> None:
    add_volume(shell, "data", ("old", 1, "w1-id"), ("old", 2, "w2-id"), ("db", 1, "w1-id"))
    create_service(shell, ServiceSpec(name="db", task=TaskSpec(run=RunSpec(command=("keep",)))))
    assert shell.skep("volume ls") == 0
    assert columns(shell.out.splitlines()[1])[2] == "w1 (db.1), w2 (old.2)"


def test_forced_node_removal_lists_the_lost_volumes(shell: Shell) -> None:
    for name, node in (("data", "w1"), ("other", "w2")):
        lost = (lost_with(node, "db", 1),)
        shell.cluster.put(Volume(id=VolumeId(name), name=name, ledger=build_ledger(*lost)))
    shell.cluster.kill_node("w1")
    assert shell.skep("node rm --force w1") == 0
    assert "volume data was lost with node w1" in shell.err
    assert "'skep volume recover data --empty'" in shell.err
    assert "other" not in shell.err


def test_volume_rm_deletes_files_and_reports_the_nodes(shell: Shell) -> None:
    copies = copy_on("w1-id", "db", id="x"), copy_on("w2-id", "db", 2)
    shell.cluster.put(Volume(id=VolumeId("data"), name="data", ledger=build_ledger(*copies)))
    shell.cluster.kill_node("w2")
    assert shell.skep("volume rm data") == 2
    assert "Delete all data in volume data on w1, w2? Cannot prompt without a terminal" in shell.err
    assert shell.skep("volume rm -y data") == 0
    assert shell.out == "data\n"
    assert "data: files deleted on w1\n" in shell.err
    assert "data: node w2 is down; it will delete its files when it reconnects\n" in shell.err


def test_volume_rm_does_not_claim_to_delete_files_that_were_never_recorded(shell: Shell) -> None:
    add_volume(shell, "data", ("db", 1, "w1-id"))
    assert shell.skep("volume rm -y data") == 0
    assert "no data was recorded on w1" in shell.err
    assert "deleted" not in shell.err


def test_stack_rm_volumes_removes_only_the_volumes_of_the_stack(shell: Shell) -> None:
    run = {"command": "keep", "volumes": ["data:/data", "old:/old"]}
    text = {"services": {"db": run}, "volumes": {"data": {}, "old": {"name": "old"}}}
    path = shell.file(json.dumps(text))
    for flags in ("", "--volumes --force"):
        assert shell.skep(f"stack deploy -d -c {path} shop") == 0, shell.err
        assert shell.skep(f"stack rm {flags} shop") == 0, shell.err
        remaining = [row["name"] for row in shell.rows("volume ls")]
        assert remaining == (["old"] if flags else ["old", "shop_data"])
    assert shell.skep("stack rm --volumes --detach shop") == 2


def test_deploy_warns_about_a_volume_used_by_another_stack(shell: Shell) -> None:
    add_volume(shell, "pgdata")
    services = "services: {db: {command: keep, volumes: ['data:/data']}}"
    managed = shell.file(f"{services}\nvolumes: {{data: {{name: pgdata}}}}")
    helper = services.replace("keep", "scan")
    other = shell.file(f"{helper}\nvolumes: {{data: {{name: pgdata}}}}", "o")
    external = shell.file(f"{helper}\nvolumes: {{data: {{name: pgdata, external: true}}}}", "e")
    assert shell.skep(f"stack deploy -d -c {managed} old") == 0
    assert shell.skep(f"stack deploy -d -c {managed} old") == 0
    assert "pgdata" not in shell.err
    assert shell.skep(f"stack deploy -d -c {managed} new") == 5
    assert "would be a second instance of service 'old_db'" in shell.err
    assert shell.skep(f"stack deploy -d -c {other} new") == 0
    warning = (
        "2:11: volume pgdata is also used by old_db; use a different name, or declare the volume"
    )
    assert warning in shell.err
    assert shell.skep(f"stack deploy -d -c {external} new") == 0
    assert "pgdata" not in shell.err


# ------------------------------------------------------------------------------------ stacks


def parsed_stack(conf: bytes, key: bytes = b"k") -> ParsedStack:
    """Return a parsed stack with this config and secret content."""
    spec = StackSpec(
        name="shop", services=(spec_with_files("shop_web", ("shop_conf", "extra"), ("shop_key",)),)
    )
    return ParsedStack(
        spec,
        {("service", "shop_web"): "shop.yml:2:3"},
        (ConfigSpec(name="shop_conf", data=conf),),
        (SecretSpec(name="shop_key", data=key),),
    )


def deploy(shell: Shell, monkeypatch: pytest.MonkeyPatch, stack: ParsedStack) -> int:
    monkeypatch.setattr(stack_commands, "stack_reader", lambda *_: lambda *_: stack)
    return shell.skep("stack deploy -c shop.yml")


@pytest.mark.slow
def test_deploy_creates_configs_and_secrets_before_the_services_that_use_them(
    shell: Shell, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert deploy(shell, monkeypatch, parsed_stack(b"1")) == 2
    assert (
        "shop.yml:2:3: service 'shop_web': config 'extra' not found; create it with "
        "`skep config create extra FILE`"
    ) in shell.err
    shell.skep(f"config create extra {shell.file('x')}")
    assert deploy(shell, monkeypatch, parsed_stack(b"1")) == 0, shell.err
    # The first deploy had already created them before it was rejected.
    assert [line for line in shell.err.splitlines() if "created " in line] == ["created shop_web"]
    assert deploy(shell, monkeypatch, parsed_stack(b"1")) == 0
    assert shell.err.startswith("verify: stack shop is up to date")
    assert deploy(shell, monkeypatch, parsed_stack(b"2")) == 0
    assert shell.err.startswith("created config shop_conf-2\n")
    assert "\nupdated shop_web\n" in shell.err
    [service] = shell.cluster.all(Service)
    run = service.spec.task.run
    assert [(reference.name, reference.target) for reference in run.configs] == [
        ("shop_conf-2", "shop_conf"),
        ("extra", ""),
    ]
    assert [(reference.name, reference.target) for reference in run.secrets] == [
        ("shop_key", "shop_key")
    ]
    names: dict[str, str] = {row.id: row.name for row in shell.cluster.all(Config)}
    assert [names[reference.id] for reference in run.configs] == ["shop_conf-2", "extra"]
    assert [row["name"] for row in shell.rows("config ls -f stack=shop")] == [
        "shop_conf",
        "shop_conf-2",
    ]
    assert shell.skep("stack rm shop") == 0
    assert [row["name"] for row in shell.rows("config ls")] == ["extra"]
    assert shell.rows("secret ls") == []


def test_manager_error_about_a_secret_gets_a_file_location() -> None:
    message = "spec.services[0].task.run.secrets[0].name: secret 'x' not found; create it"
    output = with_file_location(message, message.partition(": ")[0], parsed_stack(b"1"))
    assert output == "shop.yml:2:3: service 'shop_web': secret 'x' not found; create it"


# -------------------------------------------------------------------------- events, completion


def test_shared_volume_is_created_and_removal_needs_confirmation(shell: Shell) -> None:
    assert shell.skep("volume create -d shared -o a=b media") == 2
    assert "the 'shared' driver does not accept options" in shell.err
    assert shell.skep("volume create -d shared --label team=a media") == 0
    assert shell.out == "media\n"
    assert shell.skep("volume rm media") == 2
    prompt = "Delete all data in volume media (shared by all nodes)?"
    assert f"{prompt} Cannot prompt without a terminal; use --force" in shell.err
    assert shell.skep("volume export media " + shell.file("x")) == 5
    assert "already exists; choose another file or use --overwrite" in shell.err


def test_config_and_secret_events() -> None:
    spec = ConfigSpec(name="conf")
    config = Config(id=ConfigId("c1"), name="conf", spec=spec, stack="shop", version=1)
    secret = SecretView(id="s1", name="key", version=2, updated_at_ns=10**9)
    relabeled = replace(config, spec=replace(spec, labels=pairs({"a": "b"})), version=3)
    snapshot = ClusterSnapshot()
    changes = [
        snapshot.apply(WatchEvent(version=1, action=WatchAction.CREATE, config=config)),
        snapshot.apply(WatchEvent(version=2, action=WatchAction.CREATE, secret=secret)),
        snapshot.apply(WatchEvent(version=3, action=WatchAction.UPDATE, config=relabeled)),
        snapshot.apply(WatchEvent(version=4, action=WatchAction.REMOVE, secret=secret)),
    ]
    assert [f"{change.subject}: {change.message}" for change in changes if change] == [
        "config conf: created",
        "secret key: created",
        "config conf: labels changed",
        "secret key: removed",
    ]
    assert [change.stack for change in changes if change] == ["shop", None, "shop", None]


def test_names_are_completed(shell: Shell) -> None:
    for line in ("config create conf", "secret create key"):
        shell.skep(f"{line} {shell.file('x')}")
    shell.skep("registry login -u me -p pw reg.example.com")
    add_volume(shell, "data")
    for kind, name in (
        ("config", "conf"),
        ("secret", "key"),
        ("registry", "reg.example.com"),
        ("volume", "data"),
    ):
        assert (
            shell.skep(f"__complete -- {kind} {'logout' if kind == 'registry' else 'rm'} {name[0]}")
            == 0
        )
        assert shell.out == f"{name}\n"


def test_manager_errors_about_configs_and_secrets_name_the_stack_file_line(
    shell: Shell,
) -> None:
    text = (
        "x-engine: docker\nservices:\n  web: {image: web, configs: [own], secrets: [there]}\n"
        "configs:\n  own: {content: x, labels: {'a b': c}}\n"
        "secrets:\n  there: {external: true}\n"
    )
    path = shell.file(text)
    assert shell.skep(f"stack deploy -c {path}") == 2
    assert shell.err == (
        f"skep: error: {path}:5:3: config 'shop_own': labels: 'a b' is not a valid label name\n"
    )
    path = shell.file(text.replace("a b", "a"))
    assert shell.skep(f"stack deploy -c {path}") == 2
    assert shell.err == (
        f"skep: error: {path}:7:3: service 'shop_web': secret 'there' not found; create it with "
        "`skep secret create there FILE`\n"
    )


@pytest.mark.slow
@pytest.mark.parametrize(
    ("data", "message"),
    [
        (None, "No such file or directory"),
        (b"A=\xff", "not valid UTF-8"),
        (b"A=1\n" * 300_000, "file exceeds the limit of 1000 KiB"),
    ],
    ids=["missing", "binary", "large"],
)
def test_env_file_error_names_the_referencing_line(
    shell: Shell, data: bytes | None, message: str
) -> None:
    if data is not None:
        (shell.directory / "web.env").write_bytes(data)
    path = shell.file("services:\n  web:\n    command: x\n    env_file: web.env\n")
    assert shell.skep(f"stack deploy -c {path}") == 2
    assert shell.err == f"skep: error: {path}:4:15: {shell.directory}/web.env: {message}\n"


def test_volume_rm_asks_before_it_gives_up_a_lost_copy(shell: Shell) -> None:
    lost = build_ledger(lost_with("w9", "db"))
    shell.cluster.put(Volume(id=VolumeId("data"), name="data", ledger=lost))
    assert shell.skep("volume rm data") == 2
    assert "Delete all data in volume data on w9 (lost)?" in shell.err
