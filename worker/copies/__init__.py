"""The identity of the copies of volumes on a node; see `skep.domain.rows.copies`."""
