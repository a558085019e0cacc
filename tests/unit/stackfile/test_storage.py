"""Tests for parsing and validating volumes, mounts, configs and secrets."""

from __future__ import annotations

import pytest

from skep.domain.spec.storage import (
    ConfigSpec,
    FileReference,
    Mount,
    MountKind,
    ProjectMount,
    SecretSpec,
)
from tests.unit.stackfile.examples import FILES, TOP
from tests.unit.stackfile.files import container, load, load_errors

pytestmark = pytest.mark.slow


def mounts(*lines: str) -> tuple[Mount, ...]:
    return load(container(*lines, top=TOP), HOME="/home/me").only.task.run.mounts


def volume(source: str, target: str, **fields: object) -> Mount:
    return Mount(kind=MountKind.VOLUME, source=source, target=target, **fields)  # type: ignore[arg-type]


def bind(source: str, target: str, **fields: object) -> Mount:
    return Mount(kind=MountKind.BIND, source=source, target=target, **fields)  # type: ignore[arg-type]


def tmpfs(target: str, **fields: object) -> Mount:
    return Mount(kind=MountKind.TMPFS, target=target, **fields)  # type: ignore[arg-type]


NAMED = volume(
    "shared", "/c", driver="nfs", driver_options=(("share", "a:/b"),), labels=(("x", "y"),)
)
MOUNTS = [
    (
        "{type: image, source: 'tools:1', target: /c, image: {subpath: bin}}",
        Mount(kind=MountKind.IMAGE, source="tools:1", target="/c", image_subpath="bin"),
    ),
    ("/c", volume("", "/c")),
    ("/c:ro", volume("", "/c", is_read_only=True)),
    ("data:/c", volume("shop_data", "/c")),
    ("data:/c:ro,nocopy", volume("shop_data", "/c", is_read_only=True, is_no_copy=True)),
    ("out:/c", volume("out", "/c")),
    ("older:/c", volume("other", "/c")),
    ("plain:/c", volume("shop_plain", "/c")),
    ("/a:/c", bind("/a", "/c")),
    ("/a/../b/:/c:rslave", bind("/b", "/c", propagation="rslave")),
    ("{type: volume, source: data, target: /c}", volume("shop_data", "/c")),
    ("{type: volume, target: /c}", volume("", "/c")),
    (
        "{type: volume, source: data, target: /c, volume: {nocopy: true, subpath: a/b}}",
        volume("shop_data", "/c", is_no_copy=True, subpath="a/b"),
    ),
    (
        "{type: bind, source: /a, target: /c, read_only: true, bind: {propagation: shared}}",
        bind("/a", "/c", is_read_only=True, propagation="shared"),
    ),
    (
        "{type: bind, source: /a, target: /c, bind: {create_host_path: true}}",
        bind("/a", "/c", creates_host_path=True),
    ),
    ("{source: data, target: /c, x-movable: true}", volume("shop_data", "/c", is_movable=True)),
    (
        "{type: tmpfs, target: /c, tmpfs: {size: 10485760, mode: 1770}}",
        tmpfs("/c", size_bytes=10 * 2**20, mode=0o1770),
    ),
]


@pytest.mark.parametrize(("text", "expected"), MOUNTS)
def test_mount_is_parsed(text: str, expected: Mount) -> None:
    quoted = text if text.startswith("{") else f"'{text}'"
    assert mounts(f"volumes: [{quoted}]") == (expected,)


def test_mount_inherits_volume_definition() -> None:
    (mount,) = mounts("volumes: ['named:/c']")
    assert mount.is_movable
    assert mount == Mount(
        **{name: getattr(NAMED, name) for name in ("kind", "source", "target", "driver")},
        driver_options=NAMED.driver_options,
        labels=NAMED.labels,
        is_movable=True,
    )
    (mount,) = mounts("volumes: [{source: named, target: /c, x-movable: false}]")
    assert mount == NAMED


@pytest.mark.parametrize(("source", "path"), [("../a/b", "/a/b"), ("~/a", "/home/me/a")])
def test_path_outside_the_project_is_a_host_path_and_warns(source: str, path: str) -> None:
    text = container(f"volumes: ['{source}:/c']")
    stack = load(text, HOME="/home/me")
    assert stack.only.task.run.mounts == (bind(path, "/c"),)
    (warning,) = stack.warnings
    assert warning.startswith(f"a.yml:5:15: {path} is not shipped to the nodes")


@pytest.mark.parametrize(
    ("source", "absolute", "path"),
    [("./a/", "/srv/a", "a"), (".", "/srv", "."), ("../srv/a/../b", "/srv/b", "b")],
)
def test_path_in_the_project_is_marked(source: str, absolute: str, path: str) -> None:
    stack = load(container(f"volumes: ['{source}:/c']"))
    (mount,) = stack.only.task.run.mounts
    assert (mount.source, mount.project) == (absolute, ProjectMount(path=path))
    assert stack.warnings == ()


def test_volume_names_support_templates_and_unused_volumes_warn() -> None:
    stack = load(
        container("volumes: ['d:/c']", top="volumes: {d: {name: 'd-{{.Task.Slot}}'}, e: }")
    )
    assert stack.only.task.run.mounts == (volume("d-{{.Task.Slot}}", "/c"),)
    assert stack.notes == (
        "a.yml:6:42: this volume is not used by any service and will not be created",
    )


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("/c", tmpfs("/c")),
        ("/c:size=64m,mode=1777", tmpfs("/c", size_bytes=2**26, mode=0o1777)),
        (
            "/c:ro,exec,uid=5",
            tmpfs("/c", is_read_only=True, driver_options=(("exec", ""), ("uid", "5"))),
        ),
    ],
)
def test_tmpfs(text: str, expected: Mount) -> None:
    assert mounts(f"tmpfs: '{text}'") == mounts(f"tmpfs: ['{text}']") == (expected,)


@pytest.mark.parametrize(
    ("line", "expected"),
    [
        (
            "volumes: ['datta:/c']",
            "a.yml:5:15: volume 'datta' is not defined in the top-level 'volumes:' section; did",
        ),
        ("volumes: ['x:/c']", "add it there, or use './x' to mount a directory"),
        ("volumes: ['data:c']", "a.yml:5:15: volumes: 'c' must start with /"),
        ("volumes: ['data:/']", "over the container's root"),
        (
            "volumes: ['data:/c']\n    tmpfs: /c/",
            "duplicate mount point /c",
        ),
        ("volumes: ['data:/c:rw:x']", "invalid mount"),
        (r"volumes: ['C:\x:/c']", "nodes run Linux"),
        (r"volumes: ['data:C:\x']", "nodes run Linux"),
        ("volumes: ['~/a:/c']", "because HOME is not set"),
        ("volumes: [{type: npipe, source: a, target: /c}]", "only available on Windows"),
        (
            "volumes: [{type: cluster, source: a, target: /c}]",
            "a.yml:5:22: type: mount type 'cluster' is not supported",
        ),
        ("volumes: [{type: image, target: /c}]", "is not a valid image name"),
        ("volumes: [{type: image, source: 'a b', target: /c}]", "'a b' is not a valid image name"),
        ("volumes: [{type: bind, source: /a, target: /c, image: {subpath: b}}]", "'image.subpath'"),
        (
            "volumes: [{type: vol, source: a, target: /c}]",
            "type: invalid value 'vol': must be volume, bind, tmpfs or",
        ),
        ("volumes: [{type: bind, target: /c}]", "requires 'source'"),
        ("volumes: [{type: bind, source: /a}]", "'target' is required"),
        (
            "volumes: [{type: bind, source: /a, target: /c, volume: {nocopy: true}}]",
            "does not apply to",
        ),
        (
            "volumes: [{type: bind, source: /a, target: /c, bind: {propagation: x}}]",
            "propagation must be",
        ),
        ("volumes: [{type: tmpfs, source: a, target: /c}]", "a tmpfs mount must not have a source"),
        ("volumes: [{type: tmpfs, target: /c, tmpfs: {mode: 999}}]", "invalid file mode '999'"),
        (
            "volumes: [{source: data, target: /c, volume: {subpath: ../a}}]",
            "must be a relative path without '..'",
        ),
        ("tmpfs: '/c:siez=5'", "invalid tmpfs option 'siez'"),
        ("tmpfs: [/c, /c]", "duplicate mount point /c"),
    ],
)
def test_invalid_mount_is_rejected(line: str, expected: str) -> None:
    (error,) = load_errors(container(line, top=TOP))
    assert expected in error


@pytest.mark.parametrize(
    ("top", "expected"),
    [
        (
            "{d: {external: true, driver: x}}",
            "a.yml:5:39: 'driver' cannot be set on an external volume",
        ),
        ("{d: {drivre: x}}", "unknown key 'drivre' in a volume; did you mean 'driver'?"),
        ("{d: {name: 'a b'}}", "invalid volume name 'a b'"),
        ("{d: x}", "d must be a map, got a single value"),
        ("[d]", "volumes must be a map"),
    ],
)
def test_invalid_volume_is_rejected(top: str, expected: str) -> None:
    assert expected in load_errors(container(top=f"volumes: {top}"))[0]


# --------------------------------------------------------------------------- configs, secrets


def test_configs_and_secrets_are_parsed() -> None:
    lines = (
        "configs: [site, {source: greet, target: /etc/greet, uid: '5', gid: 6, mode: 0440}, there]",
        "secrets: [key, {source: outer, target: deep/key}, file]",
    )
    stack = load(container(*lines, top=FILES), WHO="you", KEY="k")
    run = stack.only.task.run
    assert run.configs == (
        FileReference(name="shop_site", target="site"),
        FileReference(name="greeting", target="/etc/greet", uid="5", gid="6", mode=0o440),
        FileReference(name="there", target="there"),
    )
    assert run.secrets == (
        FileReference(name="shop_key", target="key"),
        FileReference(name="outer-key", target="deep/key"),
        FileReference(name="shop_file", target="file"),
    )
    assert stack.read.configs == (
        ConfigSpec(name="greeting", data=b"hello you\n"),
        ConfigSpec(name="shop_site", data=b"listen 80;\n", labels=(("a", "b"),)),
    )
    assert stack.read.secrets == (
        SecretSpec(name="shop_file", data=b"listen 80;\n"),
        SecretSpec(name="shop_key", data=b"k"),
    )
    locations = {
        key: location for key, location in stack.read.locations.items() if key[0] != "service"
    }
    assert locations == {
        ("config", "greeting"): "a.yml:9:3",
        ("config", "shop_site"): "a.yml:8:3",
        ("config", "there"): "a.yml:10:3",
        ("secret", "outer-key"): "a.yml:15:3",
        ("secret", "shop_file"): "a.yml:14:3",
        ("secret", "shop_key"): "a.yml:13:3",
    }
    assert stack.warnings == ()


def test_unused_configs_and_secrets_are_not_created() -> None:
    stack = load(container(top=FILES), WHO="you", KEY="k")
    assert (stack.read.configs, stack.read.secrets) == ((), ())
    assert stack.notes == (
        "a.yml:6:3: this config is not used by any service and will not be created",
        "a.yml:7:3: this config is not used by any service and will not be created",
        "a.yml:11:3: this secret is not used by any service and will not be created",
        "a.yml:12:3: this secret is not used by any service and will not be created",
    )


@pytest.mark.parametrize("mode", ["0440", "440", "0o440", "'0440'"])
def test_modes_are_octal(mode: str) -> None:
    text = container(f"configs: [{{source: c, mode: {mode}}}]", top="configs: {c: {content: x}}")
    assert load(text).only.task.run.configs[0].mode == 0o440


@pytest.mark.parametrize(
    ("line", "expected"),
    [
        (
            "configs: [sit]",
            "a.yml:5:15: config 'sit' is not defined in the top-level 'configs:' section; did you",
        ),
        ("secrets: [site]", "secret 'site' is not defined in the top-level 'secrets:'"),
        ("configs: [{target: /a}]", "'source' is required"),
        ("configs: [{source: site, uid: me}]", "'me' is not an integer"),
        ("configs: [{source: site, mode: '888'}]", "invalid file mode '888'"),
        (
            "configs: [site, {source: greet, target: /site}]",
            "duplicate mount point /site",
        ),
        ("configs: [{source: site, target: ../a}]", "is not a valid file path"),
        (
            "secrets: [{source: key, target: /etc/a}]\n    tmpfs: /etc/a",
            "secrets: duplicate mount point /etc/a",
        ),
    ],
)
def test_invalid_config_or_secret_reference_is_rejected(line: str, expected: str) -> None:
    errors = load_errors(container(line, top=FILES), WHO="you", KEY="k")
    assert expected in errors[0]
    assert len(errors) == 1


@pytest.mark.parametrize(
    ("config", "expected"),
    [
        ("{}", "'c' requires one of 'file', 'content', 'environment' or 'external: true'"),
        ("{file: site.conf, content: x}", "but has more than one"),
        ("{file: none}", "a.yml:5:21: /srv/none: No such file"),
        ("{file: large}", "a.yml:5:21: /srv/large: file exceeds the limit of 1000 KiB"),
        ("{environment: NO}", "variable 'NO' is not set"),
        ("{content: x, template_driver: jinja}", "template_driver must be 'golang', got"),
        (
            "{content: '{{.x}}', template_driver: golang}",
            "a.yml:5:24: unknown template at character 1",
        ),
        ("{content: x, name: 'a b'}", "invalid name 'a b'"),
        ("x", "c must be a map, got a single value"),
    ],
)
def test_invalid_config_is_rejected(config: str, expected: str) -> None:
    (error,) = load_errors(container(top=f"configs: {{c: {config}}}"))
    assert expected in error


def test_secret_size_limit_is_lower_than_config_limit() -> None:
    (error,) = load_errors(container(top="secrets: {c: {environment: KEY}}"), KEY="x" * 512001)
    assert "'c' is 512001 bytes, but a secret is limited to 512000 bytes (500 KiB)" in error


def test_process_supports_named_volumes_and_backup_commands() -> None:
    spec = load(
        "services:\n  a:\n    command: x\n"
        "    volumes: ['data:/data:ro', {source: old, target: /old}]\n"
        "    x-backup: {before: 'sync; sync'}\n    deploy: {labels: {a: b}}\n"
        "volumes: {data: {driver: shared}, old: {external: true}}\n"
    ).only
    assert [(mount.source, mount.driver, mount.is_read_only) for mount in spec.task.run.mounts] == [
        ("shop_data", "shared", True),
        ("old", "", False),
    ]
    assert spec.labels == (("a", "b"), ("skep.backup.before", "sync; sync"))
