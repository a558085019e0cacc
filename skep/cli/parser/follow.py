"""Flags for `skep stack follow`, `unfollow` and `recipient`."""

from __future__ import annotations

from skep.cli.options import ClusterOptions, WaitOptions
from skep.cli.parser.options import (
    Subparsers,
    command,
    nonempty,
    storage_confirmation,
    target,
    waiting,
)


class StackNameOptions(ClusterOptions):
    """Options for `skep stack unfollow` and `skep stack recipient`."""

    name: str


class FollowOptions(StackNameOptions, WaitOptions):
    """Options for `skep stack follow`."""

    url: str | None
    branch: str | None
    tag: str | None
    files: list[str]
    env_files: list[str]
    profiles: list[str]
    prune: bool | None
    username: str | None
    password_stdin: bool
    identity_file: str | None
    ca_file: str | None
    privileged: bool | None
    force: bool
    accept_new_storage: bool


def add_follow_commands(stack: Subparsers) -> None:
    """Add the commands for deploys from Git to `skep stack`."""
    text = "deploy every push to a Git branch or tag"
    follow = command(stack, "follow", "follow.follow", FollowOptions, text, target)
    follow.argument("name", "STACK")
    text = "HTTPS or SSH URL of the repository; omit it to resume, retry or change single settings"
    follow.argument("url", "URL", text, nargs="?", type=nonempty)
    follow.value(
        "--branch", "NAME", "branch to follow (default: the default branch)", type=nonempty
    )
    follow.value("--tag", "NAME", "tag to follow instead of a branch", type=nonempty)
    text = "stack file in the repository; can be repeated (default: compose.yaml in its root)"
    follow.values("-c -f --compose-file --file", "FILE", text, dest="files")
    text = "file in the repository with variables; can be repeated (default: .env)"
    follow.values("--env-file", "FILE", text, dest="env_files")
    follow.values("--profile", "NAME", "also deploy the services in this profile", dest="profiles")
    text = "remove services that are no longer in the stack files"
    follow.add_argument("--prune", action="store_true", default=None, help=text)
    text = "username for HTTPS; prompts for a token or password"
    follow.value("-u --username", "NAME", text, type=nonempty)
    follow.switch("--password-stdin", "read the token or password for HTTPS from stdin")
    text = "unencrypted private key for SSH, such as a read-only deploy key"
    follow.value("-i --identity-file", "KEY", text, type=nonempty)
    text = "CA certificate of the HTTPS server, in PEM format"
    follow.value("--ca-file", "FILE", text, type=nonempty)
    text = "give commits admin permissions, instead of those of a deployer of this stack"
    follow.add_argument("--privileged", action="store_true", default=None, help=text)
    follow.switch("--force -y --yes", "do not prompt for confirmation")
    waiting(follow, for_updates=True)
    storage_confirmation(follow)
    text = "stop following a repository, and leave the services running"
    unfollow = command(stack, "unfollow", "follow.unfollow", StackNameOptions, text, target)
    unfollow.argument("name", "STACK")
    text = "print the public age key that a stack's sops files are encrypted for"
    recipient = command(stack, "recipient", "follow.recipient", StackNameOptions, text, target)
    recipient.argument("name", "STACK")
