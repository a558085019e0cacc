"""Request bodies as Docker clients send them."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from tests.support.dockerd import BUSYBOX

Body = dict[str, Any]

# Binds no port, because the tasks of both servers share this machine's `host` network.
IDLE = ["sleep", "10000"]
# Skep waits for a task without a check to listen on its published port.
HTTPD = ["httpd", "-f", "-p", "80"]
STACK = "com.docker.stack.namespace"
SECOND_NS = 1_000_000_000
TASKS_OF_WEB = '/tasks?filters={{"service":{{"web":true}}}}'
_CONTAINER = {"Image": BUSYBOX, "Args": IDLE, "StopSignal": "KILL"}


def service(name: str = "web", task: Body | None = None, **more: Any) -> Body:
    """Return the body of `docker service create --no-resolve-image --stop-signal KILL`."""
    template = {
        "ContainerSpec": {**_CONTAINER, "Init": False, "DNSConfig": {}},
        "Resources": {"Limits": {}, "Reservations": {}},
        "Placement": {},
        "ForceUpdate": 0,
    }
    return {
        "Name": name,
        "Labels": {},
        "TaskTemplate": {**template, **(task or {})},
        "Mode": {"Replicated": {}},
        "EndpointSpec": {"Mode": "vip"},
        **more,
    }


def stack_deploy_body(saved: Body) -> Body:
    """Return the body of `docker stack deploy` for a service with a published port."""
    label = {STACK: "shop"}
    container = {
        **_CONTAINER,
        "Args": HTTPD,
        "Labels": label,
        "Env": ["A=1"],
        "Privileges": {"CredentialSpec": None, "SELinuxContext": None, "NoNewPrivileges": False},
        "StopGracePeriod": SECOND_NS,
    }
    port = {"Protocol": "tcp", "TargetPort": 80, "PublishedPort": 8085, "PublishMode": "ingress"}
    return {
        "Name": "web",
        "Labels": {**label, "com.docker.stack.image": BUSYBOX},
        "TaskTemplate": {
            "ContainerSpec": container,
            "Resources": {},
            "RestartPolicy": {"Condition": "on-failure", "MaxAttempts": 3},
            "Placement": {"Constraints": ["node.platform.os == linux"]},
            "Networks": [{"Target": saved["back"], "Aliases": ["web"]}],
            "ForceUpdate": 0,
        },
        "Mode": {"Replicated": {"Replicas": 1}},
        "UpdateConfig": {"Parallelism": 1, "MaxFailureRatio": 0, "Order": "start-first"},
        "EndpointSpec": {"Ports": [port]},
    }


def docker_py_body(_: Body) -> Body:
    """Return the body that docker-py and Ansible send, which has some lowercase keys."""
    return {
        "Name": "web",
        "Labels": {"a": "b"},
        "TaskTemplate": {
            "ContainerSpec": {
                **{"Image": BUSYBOX, "Command": HTTPD, "StopSignal": "KILL", "Env": ["A=1"]},
                "Healthcheck": {"test": ["CMD", "true"], "interval": SECOND_NS},
            },
            "Resources": {"Limits": {"MemoryBytes": 64 << 20}},
            "RestartPolicy": {"Condition": "any", "Delay": 5 * SECOND_NS},
        },
        "Mode": {"replicated": {"Replicas": 1}},
        "EndpointSpec": {"Ports": [{"TargetPort": 80, "PublishedPort": 8086}]},
    }


def swarmpit_body(_: Body) -> Body:
    """Return the body that Swarmpit sends, which sets every field."""
    policy = {"Parallelism": 1, "Delay": 0, "Order": "stop-first", "FailureAction": "pause"}
    port = {"Protocol": "tcp", "PublishMode": "ingress", "PublishedPort": 8081, "TargetPort": 80}
    unlimited = {"NanoCPUs": None, "MemoryBytes": None}
    return {
        "Name": "web",
        "Labels": {"swarmpit.service.deployment.autoredeploy": "false"},
        "TaskTemplate": {
            "ContainerSpec": {
                **{"Image": BUSYBOX, "Labels": {}, "Mounts": [], "Secrets": [], "Configs": []},
                **{"Args": HTTPD, "Env": ["A=1"]},
            },
            "LogDriver": {"Name": "json-file", "Options": {}},
            "Resources": {"Limits": unlimited, "Reservations": unlimited},
            "RestartPolicy": {"Condition": "any", "Delay": 5 * SECOND_NS, "MaxAttempts": 0},
            "Placement": {"Constraints": []},
            "ForceUpdate": None,
            "Networks": [],
        },
        "Mode": {"Replicated": {"Replicas": 1}},
        "UpdateConfig": policy,
        "RollbackConfig": policy,
        "EndpointSpec": {"Ports": [port]},
    }


def portainer_body(_: Body) -> Body:
    """Return the body that Portainer sends."""
    return {
        "Name": "web",
        "TaskTemplate": {
            "ContainerSpec": {
                **{"Mounts": [], "Image": BUSYBOX, "Command": IDLE, "Env": [], "Labels": {}},
                **{"Hosts": [], "Secrets": [], "Configs": []},
            },
            "Placement": {"Constraints": [], "Preferences": []},
            "Resources": {
                "Limits": {"NanoCPUs": 0, "MemoryBytes": 0},
                "Reservations": {"NanoCPUs": 0, "MemoryBytes": 0},
            },
            "RestartPolicy": {"Condition": "any", "Delay": 5 * SECOND_NS, "MaxAttempts": 0},
            "Networks": [],
        },
        "Mode": {"Replicated": {"Replicas": 1}},
        "EndpointSpec": {"Ports": []},
        "Labels": {},
        "UpdateConfig": {"Parallelism": 1, "Delay": 0, "FailureAction": "pause"},
    }


def dokploy_body(_: Body) -> Body:
    """Return the body that Dokploy sends, which includes registry credentials."""
    return {
        "authconfig": {"username": "a", "password": "b", "serveraddress": ""},
        "Name": "web",
        "TaskTemplate": {
            "ContainerSpec": {**_CONTAINER, "Env": ["A=1"], "Mounts": [], "Labels": {}},
            "Networks": [],
            "RestartPolicy": {"Condition": "on-failure"},
            "Placement": {"Constraints": ["node.role==manager"]},
            "Resources": {"Limits": {}, "Reservations": {}},
        },
        "Mode": {"Replicated": {"Replicas": 1}},
        "RollbackConfig": {"Parallelism": 1, "Order": "start-first"},
        "EndpointSpec": {"Ports": []},
        "UpdateConfig": {"Parallelism": 1, "Order": "start-first"},
    }


def many_options_body(saved: Body) -> Body:
    """Return the body of `docker service create` with most of its options."""
    file = {"UID": "0", "GID": "0", "Mode": 0o444}
    memory = {"Type": "tmpfs", "Target": "/scratch", "TmpfsOptions": {"SizeBytes": 1 << 20}}
    volume = {"Type": "volume", "Source": "data", "Target": "/data"}
    bind = {"Type": "bind", "Source": "/tmp", "Target": "/host", "ReadOnly": True}
    container = {
        **{"Image": BUSYBOX, "Labels": {"x": "y"}, "Command": ["sleep"], "Args": ["10000"]},
        **{"Hostname": "h-{{.Task.Slot}}", "Env": ["A=1"], "Dir": "/tmp", "User": "0:0"},
        **{"Groups": ["1"], "Init": False, "StopSignal": "KILL", "TTY": True, "OpenStdin": True},
        **{"ReadOnly": True, "StopGracePeriod": 3 * SECOND_NS, "Hosts": ["10.0.0.1 a"]},
        "Privileges": {"CredentialSpec": None, "SELinuxContext": None, "NoNewPrivileges": True},
        "Mounts": [memory, {**volume, "VolumeOptions": {"Labels": {"a": "b"}}}, bind],
        "Healthcheck": {"Test": ["CMD-SHELL", "true"], "Interval": SECOND_NS, "Retries": 2},
        "DNSConfig": {"Nameservers": ["10.0.0.2"], "Search": ["example.org"]},
        "Secrets": [{"File": {**file, "Name": "k"}, "SecretID": saved["key"], "SecretName": "key"}],
        "Configs": [
            {"File": {**file, "Name": "/c"}, "ConfigID": saved["conf"], "ConfigName": "conf"}
        ],
        "CapabilityAdd": ["CAP_NET_ADMIN"],
        "CapabilityDrop": ["CAP_CHOWN"],
        "Ulimits": [{"Name": "nofile", "Hard": 200, "Soft": 100}],
    }
    spread = {"Spread": {"SpreadDescriptor": "node.labels.zone"}}
    ports = [
        {"Protocol": "tcp", "TargetPort": 80, "PublishedPort": 8091, "PublishMode": "ingress"},
        {"Protocol": "udp", "TargetPort": 81, "PublishedPort": 8092, "PublishMode": "host"},
    ]
    return {
        "Name": "web",
        "Labels": {"tier": "front"},
        "TaskTemplate": {
            "ContainerSpec": container,
            "Resources": {
                "Limits": {"NanoCPUs": 500_000_000, "MemoryBytes": 64 << 20, "Pids": 50},
                "Reservations": {"MemoryBytes": 8 << 20},
            },
            "RestartPolicy": {"Condition": "on-failure", "MaxAttempts": 3},
            "Placement": {"Preferences": [spread], "MaxReplicas": 2},
            "ForceUpdate": 0,
            "LogDriver": {"Name": "json-file", "Options": {"max-size": "1m"}},
        },
        "Mode": {"Replicated": {"Replicas": 1}},
        "UpdateConfig": {
            **{"Parallelism": 2, "Monitor": SECOND_NS, "MaxFailureRatio": 0.5},
            **{"FailureAction": "rollback", "Order": "start-first"},
        },
        "EndpointSpec": {"Mode": "vip", "Ports": ports},
    }


SERVICES: dict[str, Callable[[Body], Body]] = {
    "docker stack deploy": stack_deploy_body,
    "docker-py": docker_py_body,
    "Swarmpit": swarmpit_body,
    "Portainer": portainer_body,
    "Dokploy": dokploy_body,
    "many options": many_options_body,
}
