"""Hypothesis strategies and helpers for service specs as Docker clients post them."""

from __future__ import annotations

import base64
from collections.abc import Iterator, Mapping
from typing import Any

from hypothesis import strategies as st

from skep.domain.options.containertypes import NETWORK_MODES
from skep.domain.options.dockervalues import is_empty
from skep.domain.options.option import find
from tests.unit.stackfile.strategies import choice

SECOND = 10**9
NS = st.sampled_from([0, 1, SECOND, 90 * SECOND])
WORD = st.text(st.characters(codec="utf-8", exclude_characters="\0"), min_size=1, max_size=5)
# The other names select a network mode, which cannot be combined with networks.
NETWORK = WORD.filter(lambda name: name not in NETWORK_MODES)
WORDS = st.lists(WORD, max_size=3)
LABELS = st.dictionaries(st.sampled_from(["a", "A", "com.example.b"]), WORD | st.just(""))
COUNT = st.integers(0, 9)
BOOLEAN = st.booleans()
DIGEST = "sha256:" + "0" * 64
PROFILE = base64.b64encode(b'{"defaultAction": "SCMP_ACT_ALLOW"}').decode()


def record(**keys: st.SearchStrategy[Any]) -> st.SearchStrategy[dict[str, Any]]:
    """Generate objects with a subset of these keys. Clients may send null for any key."""
    return st.fixed_dictionaries(
        {}, optional={name: st.none() | strategy for name, strategy in keys.items()}
    )


def item(_required: dict[str, Any], **keys: st.SearchStrategy[Any]) -> st.SearchStrategy[Any]:
    """Generate list items, which always have the required keys."""
    required = {
        name: st.just(value) if isinstance(value, str) else value
        for name, value in _required.items()
    }
    return st.fixed_dictionaries(required, optional=keys)


def short_list(strategy: st.SearchStrategy[Any]) -> st.SearchStrategy[list[Any]]:
    return st.lists(strategy, max_size=3)


def files(kind: str) -> st.SearchStrategy[Any]:
    file = item(
        {"Name": WORD}, UID=choice("0", "5"), GID=choice("0", "6"), Mode=choice(0, 0o444, 0o400)
    )
    return short_list(item({f"{kind}Name": WORD, f"{kind}ID": WORD}, File=file))


def policy(*actions: str) -> st.SearchStrategy[Any]:
    return record(
        Parallelism=COUNT,
        Delay=NS,
        FailureAction=choice("", *actions),
        Monitor=NS,
        MaxFailureRatio=st.floats(0, 1),
        Order=choice("", "stop-first", "start-first"),
    )


TARGET = choice("/a", "/b/c")
MOUNTS = st.one_of(
    item(
        {"Type": "volume", "Target": TARGET},
        Source=choice("", "data", "data-{{.Task.Slot}}"),
        ReadOnly=BOOLEAN,
        VolumeOptions=record(
            NoCopy=BOOLEAN,
            Labels=LABELS,
            DriverConfig=record(Name=choice("", "local", "nfs"), Options=LABELS),
        ),
    ),
    item(
        {"Type": "volume", "Target": TARGET, "Source": "data"},
        VolumeOptions=record(Subpath=choice("", "a/b")),
    ),
    item(
        {"Type": "bind", "Target": TARGET, "Source": "/srv"},
        ReadOnly=BOOLEAN,
        Consistency=choice("", "default", "cached"),
        BindOptions=record(Propagation=choice("", "rprivate", "rslave"), CreateMountpoint=BOOLEAN),
    ),
    item(
        {"Type": "tmpfs", "Target": TARGET},
        TmpfsOptions=record(
            SizeBytes=choice(0, 2**20),
            Mode=choice(0, 0o1770),
            Options=choice([], [["exec"], ["uid", "5"]]),
        ),
    ),
    item({"Type": "image", "Target": TARGET, "Source": "a:1"}, ImageOptions=record(Subpath=WORD)),
)
CONTAINER = record(
    Labels=LABELS,
    Command=WORDS,
    Args=WORDS,
    Hostname=choice("", "h-{{.Task.Slot}}"),
    Env=st.dictionaries(choice("A", "B", "C"), WORD).map(
        lambda env: [f"{name}={value}" for name, value in sorted(env.items())]
    ),
    Dir=choice("", "/srv"),
    User=choice("", "0", "a:b"),
    Groups=WORDS,
    Privileges=record(
        CredentialSpec=record(Config=st.just("")),
        SELinuxContext=record(Disable=BOOLEAN, User=WORD, Role=WORD, Type=WORD, Level=WORD),
        Seccomp=choice({"Mode": "default"}, {"Mode": "unconfined"})
        | st.just({"Mode": "custom", "Profile": PROFILE}),
        AppArmor=record(Mode=choice("", "default", "disabled")),
        NoNewPrivileges=BOOLEAN,
    ),
    Init=BOOLEAN,
    StopSignal=choice("", "SIGINT", "15"),
    TTY=BOOLEAN,
    OpenStdin=BOOLEAN,
    ReadOnly=BOOLEAN,
    Mounts=short_list(MOUNTS),
    StopGracePeriod=NS,
    Healthcheck=record(
        Test=choice([], ["NONE"], ["CMD", "a"], ["CMD-SHELL", "a b"]),
        Interval=NS,
        Timeout=NS,
        StartPeriod=NS,
        StartInterval=NS,
        Retries=COUNT,
    ),
    Hosts=short_list(choice("10.1.2.3 db", "::1 db", "host-gateway me")),
    DNSConfig=record(Nameservers=WORDS, Search=WORDS, Options=WORDS),
    Secrets=files("Secret"),
    Configs=files("Config"),
    Isolation=choice("", "default"),
    Sysctls=LABELS,
    CapabilityAdd=short_list(choice("CAP_CHOWN", "ALL")),
    CapabilityDrop=short_list(choice("CAP_CHOWN", "ALL")),
    Ulimits=short_list(item({"Name": "core", "Hard": COUNT, "Soft": st.just(0)})),
    OomScoreAdj=choice(-5, 0, 5),
)
MODES = choice(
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
AMOUNTS = {"NanoCPUs": choice(0, 5 * 10**8), "MemoryBytes": choice(0, 2**26 + 1)}
TASK = record(
    ContainerSpec=st.builds(
        lambda image, more: {"Image": image, **more},
        choice("a", "a:1", f"a.b:5/c:1@{DIGEST}", f"docker.io/library/a@{DIGEST}"),
        CONTAINER,
    ),
    Resources=record(Limits=record(**AMOUNTS, Pids=COUNT), Reservations=record(**AMOUNTS)),
    RestartPolicy=record(
        Condition=choice("", "none", "on-failure", "any"), Delay=NS, MaxAttempts=COUNT, Window=NS
    ),
    Placement=record(
        Constraints=short_list(choice("node.role==manager", "node.role == manager")),
        Preferences=short_list(st.just({"Spread": {"SpreadDescriptor": "node.labels.zone"}})),
        MaxReplicas=COUNT,
        Platforms=short_list(record(Architecture=choice("", "amd64"), OS=choice("", "linux"))),
    ),
    Networks=short_list(item({"Target": NETWORK}, Aliases=WORDS, DriverOpts=LABELS)),
    LogDriver=record(Name=choice("", "json-file", "syslog"), Options=LABELS),
    ForceUpdate=COUNT,
    Runtime=choice("", "container"),
)
PORT = item(
    {"TargetPort": choice(80, 81)},
    Name=choice("", "http"),
    Protocol=choice("", "tcp", "udp"),
    PublishedPort=choice(0, 8080),
    PublishMode=choice("", "ingress", "host"),
)
POSTED = st.builds(
    lambda name, more: {"Name": name, **more},
    choice("a", "b"),
    record(
        Labels=LABELS,
        TaskTemplate=TASK,
        Mode=MODES,
        UpdateConfig=policy("pause", "continue", "rollback"),
        RollbackConfig=policy("pause", "continue"),
        EndpointSpec=record(Mode=choice("", "vip", "dnsrr"), Ports=short_list(PORT)),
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


def lost_paths(sent: Any, stored: Any, path: str = "") -> list[str]:
    """Return the paths of non-empty values in `sent` that differ in `stored`."""
    if is_empty(sent) or path.endswith("Consistency"):
        return []
    if isinstance(sent, Mapping) and isinstance(stored, Mapping):
        return [
            lost
            for name, value in sent.items()
            for lost in lost_paths(value, stored.get(name, find(stored, name)), f"{path}.{name}")
        ]
    if isinstance(sent, list) and isinstance(stored, list) and len(sent) == len(stored):
        pairs = enumerate(zip(sent, stored, strict=True))
        return [lost for index, pair in pairs for lost in lost_paths(*pair, f"{path}[{index}]")]
    return [] if sent == stored else [path]


def through_go_client(value: Any, unknown: tuple[str, ...] = (), parent: str = "") -> Any:
    """Return what a Go client posts after reading `value`.

    It omits most empty values, and keys that it does not know, such as "Healthcheck.StartInterval".
    """
    if isinstance(value, list):
        return [through_go_client(element, unknown, parent) for element in value]
    if not isinstance(value, Mapping):
        return value
    return {
        name: child if name in _MAPS else through_go_client(child, unknown, name)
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
def corrupted_specs(draw: st.DrawFn) -> Any:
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
