"""Lists the sources of stacks, without loading the code that reads repositories."""

from __future__ import annotations

from skep.domain.messages.git import ListGitSourcesRequest, ListGitSourcesResponse
from skep.domain.rows.git import GitSource
from skep.manager.cluster.context import ApiContext


def list_git_sources(context: ApiContext, request: ListGitSourcesRequest) -> ListGitSourcesResponse:
    """Return the source of one stack, or of all stacks."""
    rows = (row for row in context.store.tables.all(GitSource) if request.stack in ("", row.id))
    return ListGitSourcesResponse(sources=tuple(sorted(rows, key=lambda row: row.id)))
