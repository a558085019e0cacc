"""Hypothesis strategies and helpers for service specs as Docker clients post them."""

from __future__ import annotations

import base64
from collections.abc import Iterator, Mapping
from typing import Any

from hypothesis import strategies as st

from skep.domain.options.dockervalues import is_empty
from skep.domain.options.option import find

SECOND = 10**9
NS = st.sampled_from([0, 1, SECOND, 90 * SECOND])
WORD = st.text(st.characters(codec="utf-8", exclude_characters="\0"), min_size=1, max_size=5)
WORDS = st.lists(WORD, max_size=3)
LABELS = st.dictionaries(st.sampled_from(["a", "A", "com.example.b"]), WORD | st.just(""))
COUNT = st.integers(0, 9)
TRUTH = st.booleans()
DIGEST = "sha256:" + "0" * 64
PROFILE = base64.b64encode(b'{"defaultAction": "SCMP_ACT_ALLOW"}').decode()


def each(*values: Any) -> st.SearchStrategy[Any]:
    return st.sampled_from(values)


def record(**keys: st.SearchStrategy[Any]) -> st.SearchStrategy[dict[str, Any]]:
    """Generate objects with a subset of these keys. Clients may send null for any key."""
    return st.fixed_dictionaries(
        {}, optional={name: st.none() | strategy for name, strategy in keys.items()}
    )


def item(_needed: dict[str, Any], **keys: st.SearchStrategy[Any]) -> st.SearchStrategy[Any]:
    """Generate list items, which always have the required keys."""
    required = {
        name: st.just(value) if isinstance(value, str) else value for name, value in _needed.items()
    }
    return st.fixed_dictionaries(required, optional=keys)


def several(of: st.SearchStrategy[Any]) -> st.SearchStrategy[list[Any]]:
    return st.lists(of, max_size=3)


def files(kind: str) -> st.SearchStrategy[Any]:
    file = item({"Name": WORD}, UID=each("0", "5"), GID=each("0", "6"), Mode=each(0, 0o444, 0o400))
    return several(item({f"{kind}Name": WORD, f"{kind}ID": WORD}, File=file))


def policy(*actions: str) -> st.SearchStrategy[Any]:
    return record(
        Parallelism=COUNT,
        Delay=NS,
        FailureAction=each("", *actions),
        Monitor=NS,
        MaxFailureRatio=st.floats(0, 1),
        Order=each("", "stop-first", "start-first"),
    )


TARGET = each("/a", "/b/c")
MOUNTS = st.one_of(
    item(
        {"Type": "volume", "Target": TARGET},
        Source=each("", "data", "data-{{.Task.Slot}}"),
        ReadOnly=TRUTH,
        VolumeOptions=record(
            NoCopy=TRUTH,
            Labels=LABELS,
            DriverConfig=record(Name=each("", "local", "nfs"), Options=LABELS),
        ),
    ),
    item(
        {"Type": "volume", "Target": TARGET, "Source": "data"},
        VolumeOptions=record(Subpath=each("", "a/b")),
    ),
    item(
        {"Type": "bind", "Target": TARGET, "Source": "/srv"},
        ReadOnly=TRUTH,
        Consistency=each("", "default", "cached"),
        BindOptions=record(Propagation=each("", "rprivate", "rslave"), CreateMountpoint=TRUTH),
    ),
    item(
        {"Type": "tmpfs", "Target": TARGET},
        TmpfsOptions=record(
            SizeBytes=each(0, 2**20),
            Mode=each(0, 0o1770),
            Options=each([], [["exec"], ["uid", "5"]]),
        ),
    ),
    item({"Type": "image", "Target": TARGET, "Source": "a:1"}, ImageOptions=record(Subpath=WORD)),
)
CONTAINER = record(
    Labels=LABELS,
    Command=WORDS,
    Args=WORDS,
    Hostname=each("", "h-{{.Task.Slot}}"),
    Env=st.dictionaries(each("A", "B", "C"), WORD).map(
        lambda env: [f"{name}={value}" for name, value in sorted(env.items())]
    ),
    Dir=each("", "/srv"),
    User=each("", "0", "a:b"),
    Groups=WORDS,
    Privileges=record(
        CredentialSpec=record(Config=st.just("")),
        SELinuxContext=record(Disable=TRUTH, User=WORD, Role=WORD, Type=WORD, Level=WORD),
        Seccomp=each({"Mode": "default"}, {"Mode": "unconfined"})
        | st.just({"Mode": "custom", "Profile": PROFILE}),
        AppArmor=record(Mode=each("", "default", "disabled")),
        NoNewPrivileges=TRUTH,
    ),
    Init=TRUTH,
    StopSignal=each("", "SIGINT", "15"),
    TTY=TRUTH,
    OpenStdin=TRUTH,
    ReadOnly=TRUTH,
    Mounts=several(MOUNTS),
    StopGracePeriod=NS,
    Healthcheck=record(
        Test=each([], ["NONE"], ["CMD", "a"], ["CMD-SHELL", "a b"]),
        Interval=NS,
        Timeout=NS,
        StartPeriod=NS,
        StartInterval=NS,
        Retries=COUNT,
    ),
    Hosts=several(each("10.1.2.3 db", "::1 db", "host-gateway me")),
    DNSConfig=record(Nameservers=WORDS, Search=WORDS, Options=WORDS),
    Secrets=files("Secret"),
    Configs=files("Config"),
    Isolation=each("", "default"),
    Sysctls=LABELS,
    CapabilityAdd=several(each("CAP_CHOWN", "ALL")),
    CapabilityDrop=several(each("CAP_CHOWN", "ALL")),
    Ulimits=several(item({"Name": "core", "Hard": COUNT, "Soft": st.just(0)})),
    OomScoreAdj=each(-5, 0, 5),
)
MODES = each(
    None,
    {},
    {"Global": {}},
    {"GlobalJob": {}},
    {"ReplicatedJob": {}},
    {"ReplicatedJob": {"TotalCompletions": 3}},
    {"ReplicatedJob": {"MaxConcurrent": 2, "TotalCompletions": 3}},
    {"Replicated": {}},
    {"Replicated": {"Replicas": 0}},
    {"replicated": {"Replicas": 5}},
)
AMOUNTS = {"NanoCPUs": each(0, 5 * 10**8), "MemoryBytes": each(0, 2**26 + 1)}
TASK = record(
    ContainerSpec=st.builds(
        lambda image, more: {"Image": image, **more},
        each("a", "a:1", f"a.b:5/c:1@{DIGEST}", f"docker.io/library/a@{DIGEST}"),
        CONTAINER,
    ),
    Resources=record(Limits=record(**AMOUNTS, Pids=COUNT), Reservations=record(**AMOUNTS)),
    RestartPolicy=record(
        Condition=each("", "none", "on-failure", "any"), Delay=NS, MaxAttempts=COUNT, Window=NS
    ),
    Placement=record(
        Constraints=several(each("node.role==manager", "node.role == manager")),
        Preferences=several(st.just({"Spread": {"SpreadDescriptor": "node.labels.zone"}})),
        MaxReplicas=COUNT,
        Platforms=several(record(Architecture=each("", "amd64"), OS=each("", "linux"))),
    ),
    Networks=several(item({"Target": WORD}, Aliases=WORDS, DriverOpts=LABELS)),
    LogDriver=record(Name=each("", "json-file", "syslog"), Options=LABELS),
    ForceUpdate=COUNT,
    Runtime=each("", "container"),
)
PORT = item(
    {"TargetPort": each(80, 81)},
    Name=each("", "http"),
    Protocol=each("", "tcp", "udp"),
    PublishedPort=each(0, 8080),
    PublishMode=each("", "ingress", "host"),
)
POSTED = st.builds(
    lambda name, more: {"Name": name, **more},
    each("a", "b"),
    record(
        Labels=LABELS,
        TaskTemplate=TASK,
        Mode=MODES,
        UpdateConfig=policy("pause", "continue", "rollback"),
        RollbackConfig=policy("pause", "continue"),
        EndpointSpec=record(Mode=each("", "vip", "dnsrr"), Ports=several(PORT)),
    ),
)
# Keys that Docker's Go clients send even if the value is empty.
_ALWAYS = """
Replicas MaxConcurrent TotalCompletions Global GlobalJob Replicated ReplicatedJob Init
StopGracePeriod Delay MaxAttempts Window Parallelism MaxFailureRatio Order ForceUpdate File Name UID
GID Mode Hard Soft SecretID SecretName ConfigID ConfigName
"""
# Maps with user-defined keys.
_MAPS = ("Labels", "DriverOpts", "Options", "Sysctls")


def missing(sent: Any, kept: Any, path: str = "") -> list[str]:
    """Return the paths of non-empty values in `sent` that differ in `stored`."""
    if is_empty(sent) or path.endswith("Consistency"):
        return []
    if isinstance(sent, Mapping) and isinstance(kept, Mapping):
        return [
            lost
            for name, value in sent.items()
            for lost in missing(value, kept.get(name, find(kept, name)), f"{path}.{name}")
        ]
    if isinstance(sent, list) and isinstance(kept, list) and len(sent) == len(kept):
        pairs = enumerate(zip(sent, kept, strict=True))
        return [lost for index, pair in pairs for lost in missing(*pair, f"{path}[{index}]")]
    return [] if sent == kept else [path]


def by_go(value: Any, unknown: tuple[str, ...] = (), parent: str = "") -> Any:
    """Return what a Go client posts after reading `value`.

    It omits most empty values, and keys that it does not know, such as "Healthcheck.StartInterval".
    """
    if isinstance(value, list):
        return [by_go(element, unknown, parent) for element in value]
    if not isinstance(value, Mapping):
        return value
    return {
        name: child if name in _MAPS else by_go(child, unknown, name)
        for name, child in value.items()
        if f"{parent}.{name}" not in unknown
        and child is not None
        and (name in _ALWAYS.split() or child not in ("", 0, [], {}))
    }


JSON = st.recursive(
    st.none() | st.booleans() | st.integers() | st.floats() | st.text(max_size=4),
    lambda inner: st.lists(inner, max_size=2) | st.dictionaries(st.text(max_size=2), inner),
    max_leaves=4,
)


@st.composite
def spoiled(draw: st.DrawFn) -> Any:
    """Generate a spec in which one value is replaced with arbitrary JSON."""
    spec = draw(POSTED)
    path = draw(st.sampled_from(list(_paths(spec))))
    return _with(spec, path, draw(JSON))


def _paths(value: Any) -> Iterator[tuple[Any, ...]]:
    yield ()
    if isinstance(value, dict | list):
        children = value.items() if isinstance(value, dict) else enumerate(value)
        yield from ((name, *path) for name, child in children for path in _paths(child))


def _with(value: Any, path: tuple[Any, ...], new: Any) -> Any:
    if not path:
        return new
    copy = value.copy()
    copy[path[0]] = _with(value[path[0]], path[1:], new)
    return copy
