"""Log selection and subscription logic, without I/O."""
