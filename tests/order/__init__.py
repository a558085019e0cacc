"""Tests of dependencies between the services of a stack, with real processes."""

import pytest

pytest.register_assert_rewrite("tests.order.plays")
