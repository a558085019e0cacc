"""The end of help texts: examples of the commands that people begin with."""

from __future__ import annotations

GROUPS = (
    ("everyday", "up down deploy ps logs scale exec top ui"),
    ("what runs", "stack service job image network ingress config secret volume registry storage"),
    (
        "the cluster",
        "cluster manager node events machine init join leave join-token ca unlock upgrade import",
    ),
    ("access", "user audit context"),
    ("this machine", "local completion version"),
)
"""The groups in which `skep --help` lists commands; others come last."""

_EXAMPLES = {
    "skep": (
        ("skep up compose.yaml", "start a cluster here, and run a stack on it"),
        ("skep deploy", "apply what has changed in compose.yaml"),
        ("skep ps", "see what runs, and where"),
        ("skep logs -f shop", "follow the output of a stack"),
        ("skep help service create", "explain a command"),
    ),
    "skep up": (
        ("skep up", "an empty cluster: three managers and three workers"),
        ("skep up compose.yaml --workers 1", "with a stack, on fewer nodes"),
    ),
    "skep deploy": (
        ("skep deploy", "the stack of compose.yaml"),
        ("skep deploy -c shop.yaml", "that of another file"),
    ),
    "skep ps": (
        ("skep ps", "all tasks that should run"),
        ("skep ps shop_web", "those of a service, also ended ones"),
    ),
    "skep scale": (("skep scale shop_web=5 shop_api=2", "two services at once"),),
    "skep logs": (
        ("skep logs -f shop_web", "follow a service"),
        ("skep logs --since 10m shop", "the last ten minutes of a stack"),
    ),
    "skep exec": (("skep exec -it shop_web.1 sh", "a shell inside a task"),),
    "skep service create": (
        ("skep service create --name web -p 8080:80 nginx", "a container with a published port"),
        ("skep service create --name tick --replicas 2 -- ./tick", "a program of the nodes"),
    ),
    "skep service update": (
        ("skep service update --image nginx:1.29 web", "another image, task by task"),
        ("skep service update --env-add LEVEL=debug web", "a variable"),
    ),
    "skep node update": (
        ("skep node update --availability drain --wait w1", "empty a node, as before a repair"),
    ),
}


def examples(prog: str) -> str:
    """The lines for a command; "" if it has none."""
    found = _EXAMPLES.get(prog, ())
    room = max((len(line) for line, _ in found), default=0)
    lines = [f"  {line.ljust(room)}   {what}\n" for line, what in found]
    return "\nexamples:\n" + "".join(lines) if lines else ""
