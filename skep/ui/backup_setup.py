"""The setup of backups: destinations, the cluster's policy, and the recovery key."""

from __future__ import annotations

import re
import shlex

from skep.client import Cluster
from skep.domain.checks import destinations as checks
from skep.domain.checks.backups import check_policy
from skep.domain.messages.backup_policy import BackupPolicyView
from skep.domain.messages.destinations import BackupDestinationView
from skep.domain.rows.backups import BackupCredentials, BackupEndpoint
from skep.domain.rows.users import UserRole
from skep.domain.spec.backups import DEFAULT_SCHEDULE, NODES_DESTINATION, BackupPolicy
from skep.errors import Rejected
from skep.explain.backup_status import KEY_ADVICE, format_retention, parse_retention
from skep.ui.calls import TEXT_BYTES, BadRequest, Change, Params, Plan, Result, require_str
from skep.ui.core.schedules import describe_cron
from skep.ui.forms import Field
from skep.ui.offers import Offer

_S3, _SFTP = ("kind", ("s3",)), ("kind", ("sftp",))
_DESTINATION_FIELDS = (
    Field(name="name", label="Name", value="offsite", is_required=True),
    Field(
        name="kind",
        label="Type",
        kind="select",
        options=(("s3", "S3-compatible storage"), ("sftp", "SFTP server")),
    ),
    Field(
        name="url",
        label="URL",
        help="s3:https://HOST/BUCKET/PREFIX or sftp://USER@HOST//PATH",
        is_required=True,
    ),
    Field(name="key_id", label="Access key ID", is_required=True, shown_if=_S3),
    Field(
        name="secret", label="Secret access key", kind="password", is_required=True, shown_if=_S3
    ),
    Field(
        name="worker_key_id",
        label="Access key ID for workers",
        help="A second key that cannot delete backups. Without it, workers get the first key.",
        shown_if=_S3,
    ),
    Field(
        name="worker_secret", label="Secret access key for workers", kind="password", shown_if=_S3
    ),
    Field(name="region", label="Region", help="Unless the hostname contains it.", shown_if=_S3),
    Field(name="ca", label="Private CA certificate", kind="multiline", shown_if=_S3),
    Field(
        name="ssh_key", label="SSH private key", kind="multiline", is_required=True, shown_if=_SFTP
    ),
    Field(
        name="host_key",
        label="Public key of the server",
        help="Usually in /etc/ssh/ssh_host_ed25519_key.pub on the server.",
        is_required=True,
        shown_if=_SFTP,
    ),
)
_POLICY_FIELDS = (
    Field(name="destination", label="Destination", kind="select"),
    Field(
        name="schedule",
        label="Schedule",
        help=f"A cron expression. '{DEFAULT_SCHEDULE}' is every day at 03:00.",
        is_required=True,
    ),
    Field(name="timezone", label="Time zone", help="Such as Europe/Berlin.", is_required=True),
    Field(
        name="keep",
        label="Backups to keep",
        help="Counts for last, hourly, daily, weekly, monthly and yearly.",
        is_required=True,
    ),
)


async def describe_setup(cluster: Cluster) -> dict[str, object]:
    """Return the steps of the setup, and the destinations. The caller must be an admin."""
    view = await cluster.backup_policy.get()
    destinations = await cluster.backup_destinations.list()
    steps = (
        _describe_destination_step(view, destinations),
        _describe_policy_step(view, destinations),
        _describe_key_step(view),
    )
    return {
        "is_done": view.policy is not None and view.is_key_saved,
        "steps": steps,
        "destinations": [
            {
                "name": row.name,
                "url": row.url or "other nodes of this cluster",
                "warnings": row.warnings,
                "offers": [_offer_removal(row.name)] if row.url else [],
            }
            for row in destinations
        ],
    }


def _offer_removal(name: str) -> Offer:
    return Offer("Remove", "remove-destination", {"name": name}, title=f"Remove destination {name}")


def _describe_destination_step(
    view: BackupPolicyView, rows: tuple[BackupDestinationView, ...]
) -> dict[str, object]:
    names = ", ".join(row.name for row in rows if row.url)
    is_unused = view.policy is not None and view.policy.destination == NODES_DESTINATION
    added = ("warning", "not used by the policy") if is_unused else ("good", "added")
    return {
        "title": "Destination",
        "status": added if names else ("", "recommended"),
        "text": names or "Without S3 or SFTP, backups do not survive losing the cluster.",
        "offers": [Offer("Add a destination", "add-destination")],
    }


def _describe_policy_step(
    view: BackupPolicyView, destinations: tuple[BackupDestinationView, ...]
) -> dict[str, object]:
    # The cluster's database can be stored only in a destination that is open to all stacks.
    external = (row.name for row in destinations if row.url and not row.stacks)
    policy = view.policy or BackupPolicy(
        schedule=DEFAULT_SCHEDULE, timezone="UTC", destination=next(external, NODES_DESTINATION)
    )
    offer = Offer(
        "Edit the policy" if view.policy else "Set the policy",
        "set-backup-policy",
        values={
            "destination": policy.destination,
            "schedule": policy.schedule,
            "timezone": policy.timezone,
            "keep": format_retention(policy.keep),
        },
        options={"destination": [row.name for row in destinations]},
    )
    missing = "Only services that set x-backup.schedule are backed up."
    return {
        "title": "Policy",
        "status": ("good", "set") if view.policy else ("warning", "not set"),
        "text": _describe_policy(policy) if view.policy else missing,
        "offers": [offer],
    }


def _describe_policy(policy: BackupPolicy) -> str:
    return (
        f"{describe_cron(policy.schedule, policy.timezone)}, to {policy.destination}, keeping "
        f"{format_retention(policy.keep).replace(',', ', ')}"
    )


def _describe_key_step(view: BackupPolicyView) -> dict[str, object]:
    offers = [Offer("Show the recovery key", "show-recovery-key")]
    if not view.is_key_saved:
        # Skep cannot know whether a key that the CLI has printed was saved.
        offers = [
            Offer("Save the recovery key", "show-recovery-key"),
            Offer("I have already saved it", "confirm-recovery-key"),
        ]
    unsaved = ("warning", "not confirmed") if view.has_key else ("", "created with the policy")
    return {
        "title": "Recovery key",
        "status": ("good", "saved") if view.is_key_saved else unsaved,
        "text": KEY_ADVICE,
        "offers": offers if view.has_key else [],
    }


async def add_destination(cluster: Cluster, params: Params) -> Plan:
    """Plan to test and add a destination."""
    name = require_str(params, "name").strip()
    try:
        url, user = checks.parse_url(require_str(params, "url").strip())
        endpoint, manager, worker = _read_access(url, user, params)
    except Rejected as error:
        raise BadRequest(str(error)) from None
    words = ["skep", "backup", "destination", "set", name, require_str(params, "url").strip()]
    words += ["--credentials", "FILE"]
    words += ["--worker-credentials", "FILE"] if worker else ["--shared-credentials"]
    words += ["--region", endpoint.region] if endpoint.region else []
    words += ["--ca-file", "FILE"] if endpoint.ca_certificate else []
    words += ["--host-key", endpoint.host_key] if endpoint.host_key else []
    effects = [
        f"the leader will write, read and delete a few test files in {url}",
        f"if that works, it will be added as {name}; backups go there once a policy selects it",
    ]
    if worker is None:
        effects.append("warning: workers will get full access, which lets them delete all backups")

    async def apply() -> Result:
        view = await cluster.backup_destinations.add(
            name, endpoint, manager, worker, shared_credentials=worker is None
        )
        warnings = (f"warning: {text}" for text in view.warnings)
        return Result(notes=(f"destination {name} passed the test and was added", *warnings))

    return Plan(effects=tuple(effects), command=shlex.join(words), apply=apply)


def _read_access(
    url: str, user: str, params: Params
) -> tuple[BackupEndpoint, BackupCredentials, BackupCredentials | None]:
    """Return the endpoint and the credentials of managers and workers. Raises Rejected."""

    def read(name: str) -> str:
        return str(params.get(name) or "").strip()

    if checks.is_sftp(url) != (read("kind") == "sftp"):
        raise BadRequest("the URL does not match the selected type")
    worker = None
    if checks.is_sftp(url):
        host_key = re.search(checks.HOST_KEY, read("host_key"))
        endpoint = BackupEndpoint(url=url, host_key=host_key[0] if host_key else "")
        manager = BackupCredentials(user=user, secret=read("ssh_key") + "\n")
    else:
        endpoint = BackupEndpoint(url=url, region=read("region"), ca_certificate=read("ca"))
        manager = BackupCredentials(user=read("key_id"), secret=read("secret"))
        if read("worker_key_id") or read("worker_secret"):
            worker = BackupCredentials(user=read("worker_key_id"), secret=read("worker_secret"))
            checks.check_credentials(url, worker, "credentials for workers")
    checks.check_endpoint(endpoint)
    checks.check_credentials(url, manager, "credentials")
    return endpoint, manager, worker


async def remove_destination(cluster: Cluster, params: Params) -> Plan:
    """Plan to remove an unused destination."""
    name = require_str(params, "name")
    return Plan(
        effects=(f"destination {name} and its credentials will be removed; its files remain",),
        command=shlex.join(("skep", "backup", "destination", "rm", name)),
        apply=lambda: cluster.backup_destinations.remove(name),
        is_dangerous=True,
    )


async def set_policy(cluster: Cluster, params: Params) -> Plan:
    """Plan to set the policy. Its result has the user save the key, unless that was done."""
    values = {field.name: require_str(params, field.name).strip() for field in _POLICY_FIELDS}
    try:
        keep = parse_retention(values["keep"])
        policy = BackupPolicy(
            schedule=values["schedule"],
            timezone=values["timezone"],
            destination=values["destination"],
            keep=keep,
        )
        check_policy(policy, "policy")
    except (Rejected, ValueError) as error:
        raise BadRequest(str(error)) from None
    effects = [f"all volumes and the cluster will be backed up {_describe_policy(policy)}"]
    if current := (await cluster.backup_policy.get()).policy:
        effects.insert(0, f"currently, they are backed up {_describe_policy(current)}")
        if current.keep != keep:
            effects.append(
                "warning: the next run will delete backups that the new rules do not keep"
            )
    if policy.destination == NODES_DESTINATION:
        effects.append("warning: backups on other nodes do not survive losing the cluster")

    async def apply() -> Result:
        view = await cluster.backup_policy.set(policy)
        notes = (
            "The policy is set. Volumes are first backed up at the scheduled time.",
            *(f"warning: {text}" for text in view.warnings),
        )
        return Result(notes=notes) if view.is_key_saved else await _present_key(cluster, notes)

    flags = (word for name, value in values.items() for word in (f"--{name}", value))
    command = shlex.join(("skep", "backup", "policy", *flags))
    return Plan(effects=tuple(effects), command=command, apply=apply)


async def _present_key(cluster: Cluster, notes: tuple[str, ...] = ()) -> Result:
    is_saved = (await cluster.backup_policy.get()).is_key_saved
    return Result(
        notes=(*notes, f"This is the recovery key. {KEY_ADVICE}"),
        text=await cluster.backup_policy.recovery_key(),
        filename="skep-recovery-key.txt",
        acknowledgment="" if is_saved else "I have stored the key outside the cluster",
        on_acknowledged="" if is_saved else "confirm-recovery-key",
    )


async def show_key(cluster: Cluster, params: Params) -> Plan:
    """Plan to show the recovery key."""
    return Plan(
        effects=("the key that decrypts all backups will be shown, which the audit log records",),
        command="skep backup key",
        apply=lambda: _present_key(cluster),
    )


async def confirm_key(cluster: Cluster, params: Params) -> Plan:
    """Plan to record that the recovery key has been saved."""
    return Plan(
        effects=(
            "the recovery key will be recorded as saved outside the cluster",
            "it starts with SKEP-RECOVERY; without it, a lost cluster's backups cannot be read",
        ),
        command="skep backup key --confirm",
        apply=cluster.backup_policy.confirm_key,
    )


_ADMIN = UserRole.ADMIN
CHANGES = (
    Change(
        "add-destination",
        "Control/SetBackupDestination",
        add_destination,
        _DESTINATION_FIELDS,
        _ADMIN,
        TEXT_BYTES,
    ),
    Change("remove-destination", "Control/RemoveBackupDestination", remove_destination, (), _ADMIN),
    Change("set-backup-policy", "Control/SetBackupPolicy", set_policy, _POLICY_FIELDS, _ADMIN),
    Change("show-recovery-key", "Control/GetRecoveryKey", show_key, (), _ADMIN),
    Change("confirm-recovery-key", "Control/SetBackupPolicy", confirm_key, (), _ADMIN),
)
