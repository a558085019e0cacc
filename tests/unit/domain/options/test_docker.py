"""What Docker's clients post of a service is in the spec, or refused; and what they read and post
back changes nothing."""

from __future__ import annotations

import json
from pathlib import Path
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
from tests.support.shared import shared
from tests.unit.domain.options.dockerspecs import DIGEST, POSTED, by_go, missing, spoiled
from tests.unit.stackfile.files import whole_files
from tests.unit.stackfile.test_writer import stacks
from tests.unit.stackfile.test_writer_container import services

REFERENCE = shared("reference")
SPECS = services() | stacks().map(lambda stack: stack.services[0])
UNSET = ("interval_ns", "timeout_ns", "start_interval_ns")
# An API version of before these keys, as Debian's client has it.
OLD_API = 41
NEW_KEYS = (
    *("Privileges.NoNewPrivileges", "Privileges.Seccomp", "Privileges.AppArmor"),
    *("Healthcheck.StartInterval", "ContainerSpec.OomScoreAdj", "BindOptions.CreateMountpoint"),
    *("VolumeOptions.Subpath", "TmpfsOptions.Options", "ImageOptions.Subpath"),
)
ROLLBACK = FailureAction.ROLLBACK
RUN = "TaskTemplate.ContainerSpec"


def read_back(spec: ServiceSpec) -> Any:
    """Docker's form of a spec, as it arrives at a client."""
    return json.loads(json.dumps(service_to_swarm_view(spec)))


def body(path: str, value: Any) -> dict[str, Any]:
    """A spec with this value at a path."""
    for name in reversed(path.split(".")):
        value = {name: value}
    return {"Name": "a", **value}


# ----------------------------------------------------------------------------------- any spec


@given(POSTED)
def test_what_was_posted_is_what_is_read(posted: Any) -> None:
    found = read_back(service_from_docker(posted))
    assert missing(posted, found) == []
    assert read_back(service_from_docker(found)) == found


@whole_files
@given(POSTED, SPECS)
def test_what_was_posted_as_an_update_is_what_is_read(posted: Any, present: ServiceSpec) -> None:
    assert missing(posted, read_back(service_from_docker(posted, present))) == []


@whole_files
@given(SPECS)
def test_posting_what_was_read_changes_nothing(spec: ServiceSpec) -> None:
    posted = read_back(spec)
    assert service_from_docker(posted, spec) == spec
    assert service_from_docker(by_go(posted), spec) == spec
    # `docker service update --force`
    posted["TaskTemplate"]["ForceUpdate"] += 1
    changed = with_value(spec, "task.force_update", spec.task.force_update + 1)
    assert service_from_docker(by_go(posted, NEW_KEYS), spec, api=OLD_API) == changed


@given(spoiled())
def test_any_json_is_a_spec_or_refused(posted: Any) -> None:
    try:
        spec = service_from_docker(posted)
    except BadValue:
        return
    encode(spec)
    # Some clients put keys of their own beside those of a spec.
    own = read_back(spec)
    posted = {name: value for name, value in posted.items() if find(own, name) is not None}
    assert missing(posted, own) == []


def _recorded() -> list[Path]:
    names = ("docker-fixtures/*/*-request.json", "docker-client-exchanges/*.json")
    return sorted(path for name in names for path in REFERENCE.glob(name))


@pytest.mark.skipif(not _recorded(), reason=f"there are no recorded requests in {REFERENCE}")
def test_what_clients_have_posted_is_what_is_read() -> None:
    count = 0
    for path in _recorded():
        request = json.loads(path.read_text("utf-8"))
        request = request.get("request", request)
        posted = request.get("body")
        if request.get("method") != "POST" or "TaskTemplate" not in (posted or ()):
            continue
        count += 1
        reserved = posted["TaskTemplate"].get("Resources", {}).get("Reservations", {})
        if reserved.pop("GenericResources", None):
            assert path.parent.name.startswith("service-create-full")
        assert missing(posted, read_back(service_from_docker(posted))) == [], path
    assert count > 40


# --------------------------------------------------------------------------------- single settings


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
        # Portainer writes them so.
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
def test_what_docker_s_names_mean(path: str, value: Any, field: str, expected: Any) -> None:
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
            [{"DiscreteResourceSpec": {"Kind": "gpu", "Value": 1}}],
            "GenericResources: not supported; label the nodes",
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
        (f"{RUN}.StopGracePeriod", "5s", "StopGracePeriod: '5s' is not an integer"),
        (
            "TaskTemplate.RestartPolicy.Condition",
            "always",
            "invalid value 'always': must be none, on-",
        ),
        ("TaskTemplate", 5, "TaskTemplate: '5' is not an object"),
        (
            "Mode",
            {"Replicated": {}, "Global": {}},
            "Mode: Replicated and Global are mutually exclusive",
        ),
        ("Name", "\ud800", "Name: .* unpaired surrogate"),
    ],
)
def test_what_skep_lacks_is_refused(path: str, value: Any, error: str) -> None:
    with pytest.raises(BadValue, match=error):
        service_from_docker(body(path, value))


def test_unknown_keys_may_be_empty() -> None:
    assert service_from_docker(body(f"{RUN}.New", {"A": {"B": 0}, "C": []})).name == "a"


def test_keys_beside_those_of_a_spec_are_ignored() -> None:
    assert service_from_docker(body("registryId", 5)).name == "a"


def test_networks_of_the_template_count_first() -> None:
    data = body("TaskTemplate.Networks", [{"Target": "a"}])
    data["networks"] = [{"Target": "b"}]
    assert [use.network for use in service_from_docker(data).task.networks] == ["a"]


# ----------------------------------------------------------------------------------------- updates


def test_an_update_keeps_what_docker_has_no_name_for() -> None:
    ports = (
        Port(target=80, published=8080, balance=Balance.LEAST_CONNECTIONS),
        Port(target=81, host_ip="127.0.0.1"),
    )
    hooks = (Hook(command=("join", "now"), env=(("A", "1"),)),)
    run = RunSpec(args=("x",), pre_start=hooks, post_start=hooks, pre_stop=hooks)
    present = ServiceSpec(name="a", task=TaskSpec(run=run), ports=ports)
    data = read_back(present)
    assert data["TaskTemplate"]["ContainerSpec"]["Image"] == "process"
    data["EndpointSpec"]["Ports"][1]["TargetPort"] = 82
    assert service_from_docker(data, present) == replace(present, ports=(ports[0], Port(target=82)))


def test_a_health_check_is_read_as_it_was_written() -> None:
    """Ansible takes every other key, and every missing one, for a change."""
    check: dict[str, Any] = {"Test": ["CMD", "true"], "Retries": 3}
    body = {"Name": "web", "TaskTemplate": {"ContainerSpec": {"Image": "a", "Healthcheck": check}}}
    spec = service_from_docker(body)
    health = spec.task.run.health
    assert health is not None
    assert (health.retries, health.timeout_ns) == (3, 30 * SECOND_NS)
    assert service_to_swarm_view(spec)["TaskTemplate"]["ContainerSpec"]["Healthcheck"] == check
    later = with_value(spec, "task.run.health.timeout_ns", SECOND_NS)
    found = service_to_swarm_view(later)["TaskTemplate"]["ContainerSpec"]["Healthcheck"]
    assert found == {**check, "Timeout": SECOND_NS}


def test_what_an_update_leaves_out_has_its_default_again() -> None:
    run = RunSpec(image="a", args=("x",), stop_grace_ns=0, env=(("A", "1"),))
    present = ServiceSpec(name="a", replicas=3, task=TaskSpec(run=run, engine="docker"))
    found = service_from_docker(body(f"{RUN}.Image", "a"), present)
    plain = RunSpec(image="a", stop_signal="")
    assert found == ServiceSpec(name="a", replicas=3, task=TaskSpec(run=plain, engine="docker"))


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
def test_an_update_without_a_number_of_replicas_keeps_it(mode: Any, expected: Any) -> None:
    present = ServiceSpec(name="a", replicas=4, task=TaskSpec(run=RunSpec()))
    found = service_from_docker({"Name": "a", "Mode": mode}, present)
    assert (found.mode, found.replicas, found.max_concurrent) == expected


@pytest.mark.parametrize(
    ("numbers", "expected"),
    [({}, (4, None)), ({"MaxConcurrent": 2}, (2, 2)), ({"TotalCompletions": 5}, (5, 1))],
)
def test_an_update_without_a_job_s_numbers_keeps_them(numbers: Any, expected: Any) -> None:
    job = ServiceSpec(
        name="a", mode=ServiceMode.REPLICATED_JOB, replicas=4, task=TaskSpec(run=RunSpec())
    )
    found = service_from_docker({"Name": "a", "Mode": {"ReplicatedJob": numbers}}, job)
    assert (found.replicas, found.max_concurrent) == expected


def test_a_digest_belongs_to_its_image() -> None:
    run = RunSpec(image="a", image_digest=DIGEST)
    present = ServiceSpec(name="a", task=TaskSpec(run=run, engine="docker"))
    data = read_back(present)
    data["TaskTemplate"]["ContainerSpec"]["Image"] = "b"
    found = service_from_docker(data, present).task.run
    assert (found.image, found.image_digest) == ("b", "")


def test_more_tasks_of_a_job_leave_its_limit_as_it_was_read() -> None:
    job = ServiceSpec(
        name="a", mode=ServiceMode.REPLICATED_JOB, replicas=4, task=TaskSpec(run=RunSpec())
    )
    data = read_back(job)
    data["Mode"]["ReplicatedJob"]["TotalCompletions"] = 6
    found = service_from_docker(data, job)
    assert (found.replicas, found.max_concurrent) == (6, 4)


def test_security_options_that_docker_lacks_stay() -> None:
    container = ContainerSpec(security_opt=("systempaths=unconfined", "label=disable"))
    run = RunSpec(image="a", container=container)
    present = ServiceSpec(name="a", task=TaskSpec(run=run, engine="docker"))
    data = read_back(present)
    data["TaskTemplate"]["ContainerSpec"]["Privileges"] = {"NoNewPrivileges": True}
    found = service_from_docker(data, present).task.run.container
    assert found.security_opt == ("systempaths=unconfined", "no-new-privileges=true")


def test_networks_are_known_by_name() -> None:
    data = body("TaskTemplate.Networks", [{"Target": "id1"}, {"Target": "back"}])
    found = service_from_docker(data, network_name=lambda text: {"id1": "front"}.get(text, text))
    assert found.task.networks == (NetworkUse(network="front"), NetworkUse(network="back"))
