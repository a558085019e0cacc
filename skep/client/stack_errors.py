"""Combines the errors in a stack's files with the errors that the managers report for it."""

from __future__ import annotations

from collections.abc import Iterator
from typing import TYPE_CHECKING

from skep.client.errors import (
    AlreadyExists,
    ClientError,
    PermissionDenied,
)
from skep.domain.digest import UNPUSHED_DIGEST
from skep.domain.messages.control import ResolveImage
from skep.domain.rows.shipments import NO_CHOICES, FileChoices
from skep.domain.spec.preview import PreviewSpec
from skep.errors import OperationError
from skep.explain.stackerrors import locate
from skep.stackfile import ErrorCategory, ParsedStack, ProjectError, rank_errors

if TYPE_CHECKING:
    from skep.client.stacks import Stacks

# The parser has validated the spec, so all other errors are about the state of the cluster.
_CATEGORIES: dict[type[ClientError], ErrorCategory] = {
    PermissionDenied: ErrorCategory.DENIED,
    AlreadyExists: ErrorCategory.CONFLICT,
}


def list_rejections(error: ClientError, stack: ParsedStack) -> list[ProjectError]:
    """Return all errors of a rejected plan or deploy, with their locations in the files."""
    return [
        ProjectError(
            _CATEGORIES.get(type(item), ErrorCategory.UNSATISFIED),
            *locate(item.message, item.field, stack),
        )
        for item in (error, *error.others)
    ]


def with_file_locations(error: ClientError, stack: ParsedStack) -> ClientError:
    """Return an error with a line for each error of a plan or deploy, with its location."""
    located = type(error)("\n".join(rank_errors(list_rejections(error, stack))), error.details)
    located.others = error.others
    return located


def list_missing_contexts(stack: ParsedStack) -> Iterator[ProjectError]:
    """Yield an error for each build context or Dockerfile that does not exist."""
    if stack.builds:
        from skep.build import builder, pipeline

        try:
            builder.validate_contexts(pipeline.used_builds(stack))
        except OperationError as error:
            for message in (str(error), *error.others):
                yield ProjectError(ErrorCategory.MISSING, message)


async def check_remainder(  # noqa: PLR0913 - the arguments of a plan
    stacks: Stacks,
    stack: ParsedStack,
    *,
    prune: bool,
    keep_images: bool,
    preview: PreviewSpec | None,
    lifetime_s: float | None,
    choices: FileChoices = NO_CHOICES,
) -> list[ProjectError]:
    """Return the managers' errors for the valid part of a stack that will not be deployed.

    Nothing is built or changed. The list is empty if the managers cannot be reached.
    """
    if stack.builds and not keep_images:
        from skep.build.pipeline import with_images

        images = (build.cluster_image for build in stack.builds)
        stack = with_images(stack, {image: f"{image}@{UNPUSHED_DIGEST}" for image in images})
    try:
        await stacks.plan(
            stack.spec,
            configs=stack.configs,
            secrets=stack.secrets,
            prune=prune,
            resolve_image=ResolveImage.NEVER,
            keep_images=keep_images,
            lifetime_s=lifetime_s,
            preview=preview,
            choices=choices,
        )
    except ClientError as error:
        return list_rejections(error, stack) if error.is_rejection else []
    return []
