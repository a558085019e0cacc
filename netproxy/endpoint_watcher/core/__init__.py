"""Pure logic of the endpoint watcher: manager selection and endpoint version tracking."""
