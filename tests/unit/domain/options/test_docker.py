"""Tests for converting between Docker's service specs and Skep's.

Every posted value is either stored or rejected, and posting a spec back unmodified changes nothing.
"""

from __future__ import annotations

import json
from typing import Any

import pytest
from hypothesis import given

from skep.domain.base import SECOND_NS, encode, replace
from skep.domain.options.docker import service_from_docker, service_to_swarm_view
from skep.domain.options.option import find, value_at, with_value
from skep.domain.options.values import BadValue
from skep.domain.spec.container import ContainerSpec
from skep.domain.spec.hooks import Hook
from skep.domain.spec.service import (
    Balance,
    FailureAction,
    HealthCheck,
    NetworkUse,
    Port,
    RunSpec,
    ServiceMode,
    ServiceSpec,
    TaskSpec,
)
from skep.domain.spec.storage import Mount, MountKind
from tests.support.conformance import load_cases
from tests.unit.domain.options.dockerspecs import (
    DIGEST,
    POSTED,
    corrupted_specs,
    lost_paths,
    through_go_client,
)
from tests.unit.stackfile.files import whole_files
from tests.unit.stackfile.strategies import services, stacks

pytestmark = pytest.mark.slow


SPECS = services() | stacks().map(lambda stack: stack.services[0])
UNSET = ("interval_ns", "timeout_ns", "start_interval_ns")
# An API version that predates these keys. Debian's Docker client uses it.
OLD_API = 41
NEW_KEYS = (
    *("Privileges.NoNewPrivileges", "Privileges.Seccomp", "Privileges.AppArmor"),
    *("Healthcheck.StartInterval", "ContainerSpec.OomScoreAdj", "BindOptions.CreateMountpoint"),
    *("VolumeOptions.Subpath", "TmpfsOptions.Options", "ImageOptions.Subpath"),
)
ROLLBACK = FailureAction.ROLLBACK
RUN = "TaskTemplate.ContainerSpec"


def read_back(spec: ServiceSpec) -> Any:
    """Return a spec in Docker's format, as a client receives it."""
    return json.loads(json.dumps(service_to_swarm_view(spec)))


def body(path: str, value: Any) -> dict[str, Any]:
    """Return a request body that has `value` at `path`."""
    for name in reversed(path.split(".")):
        value = {name: value}
    return {"Name": "a", **value}


# ----------------------------------------------------------------------------------- any spec


@pytest.mark.parametrize("module", ["Seccomp", "AppArmor"])
def test_explicit_default_security_mode_reads_back(module: str) -> None:
    container = {"Image": "a", "Privileges": {module: {"Mode": "default"}}}
    posted = {"Name": "a", "TaskTemplate": {"ContainerSpec": container}}
    assert lost_paths(posted, read_back(service_from_docker(posted))) == []


@given(POSTED)
def test_created_spec_reads_back_as_posted(posted: Any) -> None:
    stored = read_back(service_from_docker(posted))
    assert lost_paths(posted, stored) == []
    assert read_back(service_from_docker(stored)) == stored


@whole_files
@given(POSTED, SPECS)
def test_updated_spec_reads_back_as_posted(posted: Any, present: ServiceSpec) -> None:
    assert lost_paths(posted, read_back(service_from_docker(posted, present))) == []


@whole_files
@given(SPECS)
def test_posting_unmodified_spec_changes_nothing(spec: ServiceSpec) -> None:
    posted = read_back(spec)
    assert service_from_docker(posted, spec) == spec
    assert service_from_docker(through_go_client(posted), spec) == spec
    # `docker service update --force`
    posted["TaskTemplate"]["ForceUpdate"] += 1
    changed = with_value(spec, "task.force_update", spec.task.force_update + 1)
    assert service_from_docker(through_go_client(posted, NEW_KEYS), spec, api=OLD_API) == changed


@given(corrupted_specs())
def test_arbitrary_json_is_parsed_or_rejected(posted: Any) -> None:
    try:
        spec = service_from_docker(posted)
    except BadValue:
        return
    encode(spec)
    # Some clients send extra top-level keys alongside the spec.
    stored = read_back(spec)
    posted = {name: value for name, value in posted.items() if find(stored, name) is not None}
    assert lost_paths(posted, stored) == []


def test_recorded_client_requests_read_back_as_posted() -> None:
    requests = load_cases("docker-requests")
    assert len(requests) == 45
    for request in requests:
        lost = lost_paths(request["body"], read_back(service_from_docker(request["body"])))
        assert lost == [], (request["client"], request["action"])


# ----------------------------------------------------------------------------- individual settings


@pytest.mark.parametrize(
    ("path", "value", "field", "expected"),
    [
        ("Mode.Replicated", {}, "replicas", 1),
        ("mode.replicated", {"replicas": 0}, "replicas", 0),
        ("Mode.ReplicatedJob", {"MaxConcurrent": 3}, "replicas", 3),
        ("Mode.ReplicatedJob", {"TotalCompletions": 3}, "max_concurrent", 1),
        ("Mode.GlobalJob", {}, "mode", ServiceMode.GLOBAL_JOB),
        (f"{RUN}.Command", ["a"], "task.run.command", ("a",)),
        (f"{RUN}.Args", ["a"], "task.run.args", ("a",)),
        # Portainer sends networks at the top level.
        ("Networks", [{"Target": "a"}], "task.networks", (NetworkUse(network="a"),)),
        (f"{RUN}.Init", None, "task.run.container.init", None),
        (f"{RUN}.Init", False, "task.run.container.init", False),
        (f"{RUN}.Healthcheck", {"Interval": 0}, "task.run.health", None),
        (
            f"{RUN}.Healthcheck",
            {"Retries": 5},
            "task.run.health",
            HealthCheck(retries=5, unset=UNSET),
        ),
        (f"{RUN}.Hosts", ["::1 a b"], "task.run.container.extra_hosts", ("a:::1", "b:::1")),
        (
            f"{RUN}.Privileges",
            {"NoNewPrivileges": True, "SELinuxContext": {"Disable": True}},
            "task.run.container.security_opt",
            ("no-new-privileges=true", "label=disable"),
        ),
        (
            f"{RUN}.Mounts",
            [{"Type": "tmpfs", "Target": "/a", "TmpfsOptions": {"Options": [["uid", "5"]]}}],
            "task.run.mounts",
            (Mount(kind=MountKind.TMPFS, target="/a", driver_options=(("uid", "5"),)),),
        ),
        ("RollbackConfig.FailureAction", "rollback", "rollback.failure_action", ROLLBACK),
        ("UpdateConfig", {"Monitor": 0, "Order": ""}, "update.monitor_ns", 5 * 10**9),
        ("EndpointSpec.Ports", [{"TargetPort": 5, "PublishedPort": 0}], "ports", (Port(target=5),)),
    ],
)
def test_docker_keys_map_to_spec_fields(path: str, value: Any, field: str, expected: Any) -> None:
    assert value_at(service_from_docker(body(path, value)), field) == expected


@pytest.mark.parametrize(
    ("path", "value", "error"),
    [
        ("TaskTemplate.PluginSpec", {"Name": "a"}, "PluginSpec: not supported; install the plugin"),
        ("TaskTemplate.NetworkAttachmentSpec", {"ContainerID": "a"}, "Spec: not supported; create"),
        ("TaskTemplate.Runtime", "plugin", "Runtime: 'plugin' is not supported; use 'container'"),
        (
            f"{RUN}.Privileges.CredentialSpec",
            {"File": "a"},
            "not supported; it is only supported on Windows",
        ),
        (
            "TaskTemplate.Resources.Reservations.GenericResources",
            [{"NamedResourceSpec": {"Kind": "gpu", "Value": "a"}}],
            "'discrete_resource_spec.kind' is required",
        ),
        (f"{RUN}.New.Thing", 1, "TaskTemplate.ContainerSpec.New: not supported; remove it"),
        (f"{RUN}.Env", ["A"], "Env: 'A' has no value, and"),
        (f"{RUN}.Hosts", ["a"], "Hosts: invalid host entry 'a': must be an address and a name"),
        (f"{RUN}.Mounts", [{"Type": "npipe", "Target": "a"}], r"Mounts\[0\].Type: .* Windows"),
        (f"{RUN}.Mounts", [{"Type": "cluster", "Target": "a"}], r"Mounts\[0\].Type: .* CSI"),
        (f"{RUN}.Mounts", [{"Type": "bind", "Source": "/a"}], r"Mounts\[0\]: 'target' is required"),
        (
            f"{RUN}.Mounts",
            [{"Target": "/a", "TmpfsOptions": {"Options": [["exec"]]}}],
            r"Mounts\[0\].TmpfsOptions: not supported",
        ),
        (
            f"{RUN}.Privileges",
            {"Seccomp": {"Mode": "custom", "Profile": "?"}},
            "Privileges.Seccomp.Profile: a profile must be a base64-encoded JSON object",
        ),
        (f"{RUN}.StopGracePeriod", "5s", "StopGracePeriod: must be an integer, got a string"),
        (
            "TaskTemplate.RestartPolicy.Condition",
            "always",
            "invalid value 'always': must be none, on-",
        ),
        (
            "TaskTemplate.Networks",
            [{"Target": "host"}, {"Target": "none"}],
            "Networks: host cannot be combined with none",
        ),
        ("TaskTemplate", 5, "TaskTemplate: must be an object"),
        (
            "Mode",
            {"Replicated": {}, "Global": {}},
            "Mode: Replicated and Global are mutually exclusive",
        ),
        ("Name", "\ud800", "Name: contains an unpaired surrogate"),
    ],
)
def test_unsupported_or_invalid_setting_is_rejected(path: str, value: Any, error: str) -> None:
    with pytest.raises(BadValue, match=error):
        service_from_docker(body(path, value))


def test_unknown_keys_may_be_empty() -> None:
    assert service_from_docker(body(f"{RUN}.New", {"A": {"B": 0}, "C": []})).name == "a"


def test_unknown_top_level_keys_are_ignored() -> None:
    assert service_from_docker(body("registryId", 5)).name == "a"


def test_task_template_networks_take_precedence() -> None:
    data = body("TaskTemplate.Networks", [{"Target": "a"}])
    data["networks"] = [{"Target": "b"}]
    assert [use.network for use in service_from_docker(data).task.networks] == ["a"]


# ----------------------------------------------------------------------------------------- updates


def test_update_keeps_settings_that_docker_cannot_express() -> None:
    ports = (
        Port(target=80, published=8080, balance=Balance.LEAST_CONNECTIONS),
        Port(target=81, host_ip="127.0.0.1"),
    )
    hooks = (Hook(command=("join", "now"), env=(("A", "1"),)),)
    run = RunSpec(args=("x",), pre_start=hooks, post_start=hooks, pre_stop=hooks)
    current = ServiceSpec(name="a", task=TaskSpec(run=run), ports=ports)
    data = read_back(current)
    assert data["TaskTemplate"]["ContainerSpec"]["Image"] == "process"
    data["EndpointSpec"]["Ports"][1]["TargetPort"] = 82
    assert service_from_docker(data, current) == replace(current, ports=(ports[0], Port(target=82)))


def test_health_check_reads_back_with_only_the_posted_keys() -> None:
    """Ansible treats any additional or missing key as a change."""
    check: dict[str, Any] = {"Test": ["CMD", "true"], "Retries": 3}
    body = {"Name": "web", "TaskTemplate": {"ContainerSpec": {"Image": "a", "Healthcheck": check}}}
    spec = service_from_docker(body)
    health = spec.task.run.health
    assert health is not None
    assert (health.retries, health.timeout_ns) == (3, 30 * SECOND_NS)
    assert service_to_swarm_view(spec)["TaskTemplate"]["ContainerSpec"]["Healthcheck"] == check
    updated = with_value(spec, "task.run.health.timeout_ns", SECOND_NS)
    stored = service_to_swarm_view(updated)["TaskTemplate"]["ContainerSpec"]["Healthcheck"]
    assert stored == {**check, "Timeout": SECOND_NS}


def test_update_resets_omitted_fields_to_defaults() -> None:
    run = RunSpec(image="a", args=("x",), stop_grace_ns=0, env=(("A", "1"),))
    current = ServiceSpec(name="a", replicas=3, task=TaskSpec(run=run, engine="docker"))
    updated = service_from_docker(body(f"{RUN}.Image", "a"), current)
    plain = RunSpec(image="a", stop_signal="")
    assert updated == ServiceSpec(name="a", replicas=3, task=TaskSpec(run=plain, engine="docker"))


@pytest.mark.parametrize(
    ("mode", "expected"),
    [
        # `docker stack deploy` of a file without `replicas`.
        ({"Replicated": {}}, (ServiceMode.REPLICATED, 4, None)),
        ({"Replicated": {"Replicas": None}}, (ServiceMode.REPLICATED, 4, None)),
        ({}, (ServiceMode.REPLICATED, 4, None)),
        ({"replicated": {"replicas": 0}}, (ServiceMode.REPLICATED, 0, None)),
        ({"ReplicatedJob": {}}, (ServiceMode.REPLICATED_JOB, 1, 1)),
        ({"Global": {}}, (ServiceMode.GLOBAL, 1, None)),
    ],
)
def test_update_without_replicas_keeps_replica_count(mode: Any, expected: Any) -> None:
    current = ServiceSpec(name="a", replicas=4, task=TaskSpec(run=RunSpec()))
    updated = service_from_docker({"Name": "a", "Mode": mode}, current)
    assert (updated.mode, updated.replicas, updated.max_concurrent) == expected


@pytest.mark.parametrize(
    ("counts", "expected"),
    [({}, (4, None)), ({"MaxConcurrent": 2}, (2, 2)), ({"TotalCompletions": 5}, (5, 1))],
)
def test_update_without_job_counts_keeps_them(counts: Any, expected: Any) -> None:
    job = ServiceSpec(
        name="a", mode=ServiceMode.REPLICATED_JOB, replicas=4, task=TaskSpec(run=RunSpec())
    )
    updated = service_from_docker({"Name": "a", "Mode": {"ReplicatedJob": counts}}, job)
    assert (updated.replicas, updated.max_concurrent) == expected


def test_changing_image_clears_digest() -> None:
    run = RunSpec(image="a", image_digest=DIGEST)
    current = ServiceSpec(name="a", task=TaskSpec(run=run, engine="docker"))
    data = read_back(current)
    data["TaskTemplate"]["ContainerSpec"]["Image"] = "b"
    updated = service_from_docker(data, current).task.run
    assert (updated.image, updated.image_digest) == ("b", "")


def test_raising_total_completions_keeps_max_concurrent() -> None:
    job = ServiceSpec(
        name="a", mode=ServiceMode.REPLICATED_JOB, replicas=4, task=TaskSpec(run=RunSpec())
    )
    data = read_back(job)
    data["Mode"]["ReplicatedJob"]["TotalCompletions"] = 6
    updated = service_from_docker(data, job)
    assert (updated.replicas, updated.max_concurrent) == (6, 4)


def test_update_keeps_security_options_that_docker_cannot_express() -> None:
    container = ContainerSpec(security_opt=("systempaths=unconfined", "label=disable"))
    run = RunSpec(image="a", container=container)
    current = ServiceSpec(name="a", task=TaskSpec(run=run, engine="docker"))
    data = read_back(current)
    data["TaskTemplate"]["ContainerSpec"]["Privileges"] = {"NoNewPrivileges": True}
    updated = service_from_docker(data, current).task.run.container
    assert updated.security_opt == ("systempaths=unconfined", "no-new-privileges=true")


def test_network_ids_are_resolved_to_names() -> None:
    data = body("TaskTemplate.Networks", [{"Target": "id1"}, {"Target": "back"}])
    spec = service_from_docker(data, network_name=lambda text: {"id1": "front"}.get(text, text))
    assert spec.task.networks == (NetworkUse(network="front"), NetworkUse(network="back"))
