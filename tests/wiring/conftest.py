import pytest

from degan import user_code


@pytest.fixture(autouse=True)
def no_code_afterwards():
    yield
    user_code.give({})
