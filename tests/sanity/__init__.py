"""A few tests of the whole system, which `make test` runs with the unit tests."""
