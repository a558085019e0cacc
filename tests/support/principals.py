"""Principals for tests."""

from skep.domain.principal import Principal

DEPLOYER_PRINCIPAL = Principal(user="anna")
