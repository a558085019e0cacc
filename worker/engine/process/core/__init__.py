"""Pure logic of the process engine: records, the shim script, and log timestamps."""
