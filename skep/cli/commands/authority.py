"""`skep join-token` and `skep ca`."""

from __future__ import annotations

import datetime

from skep.cli.cluster import session
from skep.cli.commands import user
from skep.cli.context import contextfile
from skep.cli.errors import Exit, Failure
from skep.cli.parser.machine import CAOptions, JoinTokenOptions
from skep.cli.terminal import output
from skep.client import Cluster
from skep.client.membership import format_join_command
from skep.domain.base import SECOND_NS
from skep.domain.messages.joining import AuthorityView
from skep.domain.rows.nodes import NodeRole
from skep.machine import mesh
from skep.machine.remote import cloudinit


def join_token(options: JoinTokenOptions) -> None:
    """Print the command for joining the cluster, or cloud-init user data that runs it."""
    role, is_cloud_init = NodeRole(options.role), options.format == "cloud-init"
    if options.package and not is_cloud_init:
        raise Failure("--package requires --format cloud-init", Exit.USAGE)
    if options.quiet and is_cloud_init:
        raise Failure("--quiet cannot be used with --format cloud-init", Exit.USAGE)
    if is_cloud_init and role is NodeRole.MANAGER:
        raise Failure(
            "a manager token cannot go into cloud-init data, which every process on the machine "
            "can read; run 'skep join-token worker --format cloud-init', then 'skep node promote "
            "NODE'",
            Exit.USAGE,
        )
    source = cloudinit.parse_source(options.package) if options.package else None
    location = mesh.parse_location(options.public_addr, options.site)

    async def script(cluster: Cluster) -> None:
        lifetime_s = None if options.expires is None else int(options.expires)
        rotate_token = options.rotate or lifetime_s is not None
        response = await cluster.membership.join_token(
            role, rotate=rotate_token, lifetime_s=lifetime_s
        )
        if options.quiet:
            print(response.token)
            return
        if response.expires_at_ns is not None:
            expires_at = datetime.datetime.fromtimestamp(
                response.expires_at_ns // SECOND_NS
            ).astimezone()
            advice = "; for machines that start later, add --expires DURATION" * is_cloud_init
            output.note(f"this token expires at {expires_at:%Y-%m-%d %H:%M %Z}{advice}")
        flags = mesh.format_join_flags(location, response.mesh_mtu)
        if is_cloud_init:
            print(cloudinit.user_data(response.token, response.managers, source, flags), end="")
            return
        print(f"To add a {options.role}, install Skep on it and run:\n")
        print(f"    {format_join_command(response, flags)}\n")

    session.run(options, script)


def authority(options: CAOptions) -> None:
    """Display or rotate the cluster's certificate authority."""
    if options.rotate:
        _rotate(options)
    elif options.force or options.detach:
        raise Failure("--force and --detach require --rotate", Exit.USAGE)
    else:
        session.run(options, _show_authority)


async def _show_authority(cluster: Cluster) -> None:
    view = await cluster.membership.authority()
    until = datetime.datetime.fromtimestamp(view.expires_at_ns / SECOND_NS, datetime.UTC)
    print(f"root certificate  SHA-256 {view.root}")
    print(f"valid until       {until:%Y-%m-%d}")
    print(f"state             {_progress(view)}")


def _progress(view: AuthorityView) -> str:
    if not view.is_rotating:
        return "in use by all nodes"
    done = view.nodes - len(view.waiting)
    return f"{done} of {view.nodes} nodes rotated; waiting for {', '.join(view.waiting)}"


def _rotate(options: CAOptions) -> None:
    """Rotate the root certificate, and wait until the old one is no longer trusted."""

    if contextfile.target(options).managers is None:
        raise Failure(
            "cannot rotate the root certificate of a local cluster, which needs it to admit new "
            "managers; run 'skep local down' and 'skep local up' to create a new one",
            Exit.REFUSED,
        )

    async def start_rotation(cluster: Cluster) -> None:
        if options.force:
            await cluster.membership.rotate_root(force=True)
            return
        await cluster.membership.rotate_root()
        # User certificates are not renewed automatically, and the old root will be rejected.
        await user.renew_current_user(cluster, options)
        current_user = user.current_user_name(options)
        names = ", ".join(
            account.id
            for account in (await cluster.users.list()).users
            if account.id != current_user
        )
        if names:
            output.note(
                f"skep: note: other users need new certificates ({names}): each must run 'skep "
                "user renew' before the rotation completes, or you can run 'skep user rotate NAME'"
            )

    async def script(cluster: Cluster) -> None:
        progress, clock = output.Progress(), cluster.clock
        view = await cluster.membership.authority()
        deadline = clock.now() + options.timeout
        try:
            while view.is_rotating and not options.detach:
                progress.update(_progress(view))
                if clock.now() > deadline:
                    raise Failure(
                        f"timed out after {options.timeout:g} s: {_progress(view)}; the rotation "
                        "continues in the background: see 'skep ca'. Run 'skep ca --rotate "
                        "--force' to complete it without nodes that are down",
                        Exit.TIMED_OUT,
                    )
                await clock.sleep(session.POLL_INTERVAL_S)
                view = await cluster.membership.authority()
        finally:
            progress.done()
        print(f"root certificate: SHA-256 {view.root}")
        print("join tokens were rotated; to see the new one, run: skep join-token worker")

    session.run(options, start_rotation)
    session.run(options, script)
