"""What no test runs as it stands on its page, with the reason for each."""

from __future__ import annotations

PODMAN = "needs Podman in place of Docker: `make test SUITE=podman` runs both"
SOURCE = "needs the source code: `.ci/run` does the same for every change"
GLUSTER = "needs GlusterFS on three machines: tests/e2e/test_storage.py stores there"
INSTALLS = (
    "`make test SUITE=package` and `make test SUITE=release` install, upgrade and remove packages"
)
DUPLICATES = "needs a copy of a node: tests/e2e/test_duplicate_node.py makes one"
JOINS = "the tutorial's test does the same on three machines"
KERNEL = "N and T stand for what `skep node inspect` prints, and bpftool and wg may be missing"
SWARM = "needs a live Swarm: tests/unit/cli/test_swarm.py has what one answers"

EXAMPLE = "an illustration that needs containers: tests/unit/test_documents.py validates it"

MOMENT = "what it says depends on the moment"
MACHINES = "needs machines and not a local cluster: the tests of joining and managers use it"

# By page and command, or the beginning of one and a star.
LEFT_OUT = {
    ("README.md", "file 1"): EXAMPLE,
    ("index.md", "file 1"): EXAMPLE,
    ("README.md", "make *"): SOURCE,
    ("README.md", "apt install *"): JOINS,
    ("testing.md", "*"): SOURCE,
    ("releases.md", "make release *"): "`make test SUITE=release` runs it without a key",
    ("containers.md", "systemctl enable --now podman.socket"): PODMAN,
    ("containers.md", "skep node setup-podman"): PODMAN,
    ("containers.md", "systemctl try-restart podman.service"): PODMAN,
    ("storage.md", "apt-get install glusterfs-server *"): GLUSTER,
    ("storage.md", "skep storage *"): GLUSTER,
    ("storage.md", "gluster *"): GLUSTER,
    ("storage.md", "ss -K *"): GLUSTER,
    (
        "backups.md",
        "skep volume restore shop_data shop_data.tar",
    ): "another way than the commands before it, with the same result",
    ("managers.md", "skep unlock"): "asks for a key: tests/e2e/test_autolock.py types it",
    ("cli.md", "skep service why bad"): f"{MOMENT}: tests/unit/cli/test_why.py",
    ("cli.md", "skep events"): f"{MOMENT}: tests/unit/cli/test_events.py",
    ("cli.md", "pass *"): "needs the password manager pass, with an entry",
    ("cli.md", "skep registry login -u shop *"): "needs a login at ghcr.io",
    ("cli.md", "skep storage enable"): GLUSTER,
    ("cli-cluster.md", "skep upgrade *"): INSTALLS,
    ("cli-cluster.md", "skep machine add *"): MACHINES,
    ("cli-cluster.md", "skep init"): JOINS,
    ("cli-cluster.md", "skep join *"): JOINS,
    ("cli-cluster.md", "skep join-token *"): JOINS,
    ("cli-cluster.md", "skep leave"): JOINS,
    ("cli-cluster.md", "skep node promote *"): JOINS,
    ("cli-cluster.md", "skep node accept-duplicate *"): DUPLICATES,
    ("cli-cluster.md", "skep node dismiss-duplicate *"): DUPLICATES,
    ("cli-cluster.md", "skep unlock"): "asks for a key: tests/e2e/test_autolock.py types it",
    ("machines.md", "*"): INSTALLS,
    ("data-plane.md", "*"): KERNEL,
    ("from-swarm.md", "*"): SWARM,
}


def reason(page: str, command: str) -> str:
    """Why a command of a page is left out; "" if it isn't."""
    for (of, left), why in LEFT_OUT.items():
        if of == page and (command == left or (left[-1] == "*" and command.startswith(left[:-1]))):
            return why
    return ""
