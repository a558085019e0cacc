"""Keeps a bounded record of the logs that a node no longer has."""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterable, Iterator

from msgspec.structs import replace

from skep.domain.base import ServiceId
from skep.domain.logs import LogOrigin
from skep.worker.logs.core.entries import Entry, Gap
from skep.worker.logs.protocol import LogLoss, LossReason

# The records are rewritten as one file, of about 200 bytes for each.
MAX_LOSSES = 2000


def describe_loss(origin: LogOrigin, gap: Gap, *, is_partial: bool = False) -> LogLoss:
    """Return the loss of one task's lines."""
    return LogLoss(
        owner_id=origin.owner_id,
        service_id=origin.service_id,
        service_name=origin.service_name,
        reason=gap.reason,
        task_count=1,
        first_revision=origin.revision,
        last_revision=origin.revision,
        first_line_at_ns=gap.first_line_at_ns,
        last_line_at_ns=gap.last_line_at_ns,
        is_partial=is_partial,
    )


def describe_deletion(entry: Entry, reason: LossReason) -> LogLoss:
    """Return the loss of a whole log."""
    first_at_ns, last_at_ns = entry.first_line_at_ns, entry.last_line_at_ns
    gap = Gap(reason=reason, first_line_at_ns=first_at_ns, last_line_at_ns=last_at_ns)
    return describe_loss(entry.origin, gap)


def describe_gaps(entries: Iterable[Entry]) -> Iterator[LogLoss]:
    """Yield what is missing from logs that are retained."""
    for entry in entries:
        for gap in entry.gaps:
            yield describe_loss(entry.origin, gap, is_partial=True)


class Losses:
    """One merged record for each service and reason, the least recently changed first."""

    def __init__(self, losses: Iterable[LogLoss] = ()) -> None:
        self._records: dict[tuple[str, ServiceId, LossReason], LogLoss] = {}
        self.add(losses)

    def __iter__(self) -> Iterator[LogLoss]:
        return iter(self._records.values())

    def add(self, losses: Iterable[LogLoss]) -> None:
        """Merge losses. Beyond the limit, the owner with the most records loses its oldest one."""
        for loss in losses:
            key = loss.owner_id, loss.service_id, loss.reason
            known = self._records.pop(key, None)
            self._records[key] = loss if known is None else _merge(known, loss)
        if (excess := len(self._records) - MAX_LOSSES) > 0:
            # An owner's latest record has rank 1, the one before it rank 2, and so on.
            counts, ranks = Counter[str](), {}
            for key in reversed(self._records):
                counts[key[0]] += 1
                ranks[key] = counts[key[0]]
            for key in sorted(self._records, key=lambda key: -ranks[key])[:excess]:
                del self._records[key]

    def remove_owners(self, owner_ids: Collection[str]) -> bool:
        """Forget the losses of these owners, and return whether there were any."""
        keys = [key for key in self._records if key[0] in owner_ids]
        for key in keys:
            del self._records[key]
        return bool(keys)


def _merge(known: LogLoss, loss: LogLoss) -> LogLoss:
    return replace(
        loss,
        task_count=known.task_count + loss.task_count,
        first_revision=min(known.first_revision, loss.first_revision),
        last_revision=max(known.last_revision, loss.last_revision),
        first_line_at_ns=min(known.first_line_at_ns, loss.first_line_at_ns),
        last_line_at_ns=max(known.last_line_at_ns, loss.last_line_at_ns),
    )
