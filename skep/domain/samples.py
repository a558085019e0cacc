"""Converts batches of metrics samples to and from their packed form.

A node's series rarely change, so a manager can store and forward a `PackedBatch` without looking at
its samples.
"""

from __future__ import annotations

from array import array
from collections.abc import Iterable
from typing import NamedTuple

from skep.domain.messages.history import MEASURES, PackedBatch, Sample, SampleBatch, Subject

VALUE_BYTES = 4
_END = "\0"
_FIELDS = 3
_SUBJECTS = {
    subject.value: (subject, len(measures) * VALUE_BYTES) for subject, measures in MEASURES.items()
}


class PackedSample(NamedTuple):
    """A `Sample` whose values are 32-bit floats."""

    subject: Subject
    service: str
    name: str
    values: bytes


def pack_batch(batch: SampleBatch) -> PackedBatch:
    """Pack a batch, without samples that have another version's measures or NUL in their names."""
    return join_samples(
        batch.at_s,
        (
            (item.subject, item.service, item.name, array("f", item.values).tobytes())
            for item in batch.samples
            if len(item.values) == len(MEASURES[item.subject])
            and _END not in item.service + item.name
        ),
    )


def unpack_batch(batch: PackedBatch) -> SampleBatch:
    """Return a batch in the form that 0.4.0 reads."""
    samples = (
        Sample(subject=subject, service=service, name=name, values=tuple(array("f", values)))
        for subject, service, name, values in split_samples(batch)
    )
    return SampleBatch(at_s=batch.at_s, samples=tuple(samples))


def join_samples(at_s: int, samples: Iterable[tuple[Subject, str, str, bytes]]) -> PackedBatch:
    """Return the batch that consists of these samples."""
    series, values = [], []
    for subject, service, name, data in samples:
        series.append(f"{subject.value}{_END}{service}{_END}{name}{_END}")
        values.append(data)
    return PackedBatch(at_s=at_s, series="".join(series), values=b"".join(values))


def split_samples(batch: PackedBatch) -> list[PackedSample]:
    """Return the samples of a batch, or none if it is malformed."""
    *fields, rest = batch.series.split(_END)
    if rest or len(fields) % _FIELDS:
        return []
    samples, start, remaining = [], 0, iter(fields)
    for kind, service, name in zip(remaining, remaining, remaining, strict=True):
        if kind not in _SUBJECTS:
            return []
        subject, size = _SUBJECTS[kind]
        samples.append(PackedSample(subject, service, name, batch.values[start : start + size]))
        start += size
    return samples if start == len(batch.values) else []


def count_samples(batch: PackedBatch) -> int:
    """Return the number of samples that a batch names, without parsing it."""
    return batch.series.count(_END) // _FIELDS


def list_services(batch: PackedBatch, subject: Subject) -> set[str]:
    """Return the services that have samples of a subject. It is fast if there are none."""
    if subject.value + _END not in batch.series:
        return set()
    return {sample.service for sample in split_samples(batch) if sample.subject is subject}
