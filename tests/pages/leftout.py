"""Documented commands that no test runs verbatim, with the reason for each."""

from __future__ import annotations

PODMAN = "requires Podman instead of Docker: `make test SUITE=podman` covers it"
SOURCE = "requires the source code: `.ci/run` does the same for every change"
GLUSTER = "requires GlusterFS on three machines: tests/e2e/machines/test_storage.py covers it"
INSTALLS = "`make test SUITE=install` installs, upgrades and removes packages"
MOVES = "depends on where the volume is: tests/backups/test_moves.py runs these commands"
JOINS = "the tutorial test does the same on three machines"
SERVERS = "tests/pages/test_first_site.py runs these commands on new servers"
TUNNELS = "requires an SSH server: tests/e2e/dedicated/test_ssh_contexts.py has one"
KERNEL = "N and T are placeholders for `skep node inspect` output; bpftool and wg may be missing"
SWARM = "requires a live Swarm: tests/unit/cli/test_swarm.py uses its responses"
UNKNOWN_COPY = "requires an engine on each node: tests/compose/test_existing_volumes.py has them"
DATA_ROOT = "requires an engine on each node: tests/backups/test_missing_volumes.py moves its root"
CONFLICTS = "requires files that differ: tests/compose/test_edited_files.py uses these flags"
GITOPS = "`make test SUITE=gitops` covers it"

EXAMPLE = "an illustration that requires containers: tests/unit/test_documents.py validates it"

# Keyed by page and command. A trailing asterisk matches a prefix.
LEFT_OUT = {
    ("README.md", "file 1"): EXAMPLE,
    ("index.md", "file 1"): EXAMPLE,
    ("placement.md", "services:*"): EXAMPLE,
    ("README.md", "make *"): SOURCE,
    ("README.md", "skep init *"): SERVERS,
    ("README.md", "skep node add *"): SERVERS,
    ("README.md", "skep up"): SERVERS,
    ("cli.md", "skep context import anna.skep --managers-address *"): TUNNELS,
    ("testing.md", "*"): SOURCE,
    ("releasing.md", "make test *"): "runs every test, including the tests of these pages",
    ("releasing.md", "make release *"): "`make test SUITE=release` runs it without a key",
    ("container-engines.md", "systemctl enable --now podman.socket"): PODMAN,
    ("container-engines.md", "skep node setup --engine podman"): PODMAN,
    ("container-engines.md", "systemctl try-restart podman.service"): PODMAN,
    ("volumes.md", "apt-get install glusterfs-server *"): GLUSTER,
    ("volumes.md", "skep cluster *"): GLUSTER,
    ("volumes.md", "skep volume export shop_data *"): UNKNOWN_COPY,
    ("volumes.md", "skep stop db"): UNKNOWN_COPY,
    ("volumes.md", "skep volume recover shop_data --existing --node w2"): UNKNOWN_COPY,
    ("volumes.md", "skep start db"): UNKNOWN_COPY,
    ("volumes.md", "skep volume rm shop_data *"): UNKNOWN_COPY,
    ("volumes.md", "skep up --use-*"): CONFLICTS,
    ("volumes.md", "systemctl *"): DATA_ROOT,
    ("volumes.md", "rsync *"): DATA_ROOT,
    ("service-logs.md", "name: shop*"): "requires rsyslog: tests/recipes/test_log_store.py has it",
    ("ingress.md", "file 4"): "an override file, which is valid only with the file that it changes",
    (
        "ingress.md",
        "skep ingress domain add *",
    ): "requires a DNS provider: tests/e2e/dedicated/test_wildcard_certificates.py has one",
    ("ingress.md", "skep secret create login.cfg *"): "requires an identity provider's settings",
    ("ingress.md", "skep service create --name login *"): "tests/traffic/test_login.py runs it",
    ("autoscaling.md", "*"): "requires load: tests/traffic/test_autoscaling.py provides it",
    ("moving-volumes.md", "*"): MOVES,
    ("rebalancing.md", "*"): "requires crowded nodes: tests/traffic/test_rebalance.py runs them",
    ("long-running-operations.md", "skep operation ls"): MOVES,
    (
        "canary-releases.md",
        "*",
    ): "requires routers: tests/traffic/test_canary.py runs these commands",
    ("canary-analysis.md", "*"): "requires routers: tests/traffic/test_canary_evidence.py has them",
    ("scale-to-zero.md", "*"): "tests/traffic/test_sleep.py deploys a stack that sleeps sooner",
    ("volumes.md", "gluster *"): GLUSTER,
    (
        "restore-backups.md",
        "skep backup *",
    ): "requires backups: tests/backups/test_restore.py covers it",
    (
        "restore-backups.md",
        "skep volume *",
    ): "requires a copy's ID: tests/backups/test_retained.py runs them",
    ("volumes.md", "ss -K *"): GLUSTER,
    ("backups.md", "skep backup *"): "requires restic: tests/backups/test_schedule.py runs them",
    ("backup-destinations.md", "*"): "requires S3 and SFTP servers: `make test SUITE=backups`",
    ("notifications.md", "*"): "requires receivers: tests/backups/test_notifications.py runs them",
    (
        "managers.md",
        "skep unlock",
    ): "prompts for a key: tests/e2e/machines/test_autolock.py enters it",
    ("install-and-upgrade.md", "*"): INSTALLS,
    (
        "clustered-databases.md",
        "*",
    ): "requires three worker nodes: `make test SUITE=recipes` deploys them",
    ("stateful-members.md", "*"): "requires three nodes with separate engines: see tests/compose/",
    ("data-plane.md", "*"): KERNEL,
    ("mesh.md", "*"): "requires NATs and VPNs: `make test SUITE=topologies` uses these flags",
    ("deploy-from-git.md", "*"): f"requires a Git server: {GITOPS}",
    ("secrets.md", "file 2"): EXAMPLE,
    ("secrets.md", "sops *"): f"requires sops: {GITOPS}",
    ("secrets.md", "skep up"): f"requires sops: {GITOPS}",
    ("image-updates.md", "*"): f"requires tags that move: {GITOPS}",
    ("migrate-from-swarm.md", "*"): SWARM,
}


def reason(page: str, command: str) -> str:
    """Return why a command on a page is skipped, or "" if it is not."""
    for (entry_page, pattern), explanation in LEFT_OUT.items():
        if entry_page == page and (
            command == pattern or (pattern[-1] == "*" and command.startswith(pattern[:-1]))
        ):
            return explanation
    return ""
