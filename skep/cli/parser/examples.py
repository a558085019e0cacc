"""Command groups and usage examples for the help text."""

from __future__ import annotations

GROUPS = (
    (
        "common commands",
        "up down stop start restart ps logs scale exec run cp port-forward top ui",
    ),
    (
        "workload commands",
        "stack service job runs image network ingress config secret volume backup registry",
    ),
    (
        "cluster commands",
        "cluster node operation events notify init join leave join-token ca unlock upgrade import",
    ),
    ("access commands", "user audit context"),
    ("local commands", "local completion support-bundle version"),
)
"""Command groups for `skep --help`. Ungrouped commands are listed last."""

_EXAMPLES = {
    "skep": (
        ("skep local up compose.yaml", "start a local cluster and deploy a stack"),
        ("skep up", "apply the changes in compose.yaml"),
        ("skep ps", "list tasks and their nodes"),
        ("skep logs -f shop", "follow the logs of a stack"),
        ("skep help service create", "show help for a command"),
    ),
    "skep local up": (
        ("skep local up", "start an empty cluster with three managers and three workers"),
        (
            "skep local up compose.yaml --workers 1",
            "start a cluster with one worker, and deploy a stack",
        ),
    ),
    "skep up": (
        ("skep up", "deploy the project in compose.yaml"),
        ("skep up web", "deploy only the service web and its dependencies"),
        ("skep up -f shop.yaml", "deploy the project in another file"),
    ),
    "skep down": (
        ("skep down", "remove all services; the next 'skep up' finds their data"),
        ("skep down --volumes db", "remove the service db, and delete its data"),
    ),
    "skep ps": (
        ("skep ps", "list all tasks that should be running"),
        ("skep ps shop_web", "list a service's tasks, including terminated tasks"),
    ),
    "skep scale": (("skep scale shop_web=5 shop_api=2", "scale two services at once"),),
    "skep logs": (
        ("skep logs -f shop_web", "follow the logs of a service"),
        ("skep logs --since 10m shop", "show the last ten minutes of a stack's logs"),
    ),
    "skep exec": (("skep exec -it shop_web.1 sh", "open a shell in a task"),),
    "skep run": (
        ("skep run shop_web ./manage.py migrate", "run a command with a service's settings"),
        ("skep run -d shop_web ./reindex", "run a command in the background"),
    ),
    "skep cp": (("skep cp shop_web:/app/report.csv .", "copy a file from a task"),),
    "skep port-forward": (("skep port-forward shop_db 15432:5432", "reach an unpublished port"),),
    "skep service create": (
        (
            "skep service create --name web -p 8080:80 nginx",
            "run a container with a published port",
        ),
        ("skep service create --name tick --replicas 2 -- ./tick", "run a host process"),
    ),
    "skep service update": (
        ("skep service update --image nginx:1.29 web", "roll out a new image"),
        ("skep service update --env-add LEVEL=debug web", "add an environment variable"),
    ),
    "skep notify add": (
        ("skep notify add https://ntfy.sh/my-topic", "send notifications to ntfy"),
        ("skep notify add --heartbeat https://example.com/ping", "ping an external monitor"),
    ),
    "skep node update": (
        ("skep node update --availability drain --wait w1", "drain a node for maintenance"),
    ),
}


def examples(prog: str) -> str:
    """Return the examples section of a command's help, or "" if it has none."""
    entries = _EXAMPLES.get(prog, ())
    width = max((len(line) for line, _ in entries), default=0)
    lines = [f"  {line.ljust(width)}   {description}\n" for line, description in entries]
    return "\nexamples:\n" + "".join(lines) if lines else ""
