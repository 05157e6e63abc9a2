"""Each test of the wiring starts without custom code."""

import pytest

from degan import user_code


@pytest.fixture(autouse=True)
def no_code_afterwards():
    yield
    user_code.give({})


@pytest.fixture(scope="module", autouse=True)
def no_code_before():
    """Another file's tests may have left their loss or model."""
    user_code.give({})
