"""The tests of scripts start in an empty folder."""

import pytest


@pytest.fixture(autouse=True)
def outside_the_checkout(empty_cwd):
    """A worker would warn of the files that change in the checkout, such as the log of `make release`."""
