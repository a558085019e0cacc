"""The retained logs of removed tasks: one file of compressed blocks for each task, and no index.

`protocol.LogStore` is the interface. To create a store:

    from skep.worker.logs.adapters.directory import LogDirectory
    from skep.worker.logs.lazy import LazyLogStore

    store = LazyLogStore(env, LogDirectory(data_directory / "retained-logs", disk_percent))

The simulator passes `tests.sim.environment.log_files.SimLogFiles(env.disk)` instead. The store
loads no code and starts no thread until it has something to keep, and it needs no closing.

It has no timer: call `enforce` periodically, which is cheap if there is nothing to delete. Until
the first call, the limits are unknown, and no log is deleted for its age or size.
`skep.domain.log_patterns.LineMatcher` validates and matches patterns.
"""
