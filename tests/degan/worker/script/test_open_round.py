"""With `bus.min_peers` a script's round stays open for a member that has died."""

import signal

import pytest

from tests.degan.worker.script.scripts import assert_equal
from tests.degan.worker.script.test_workers import sites  # noqa: F401


@pytest.mark.parametrize("is_missed", [False, True])
def test_one_member_is_killed_and_resumes_bitwise(sites, is_missed):  # noqa: F811
    inside = "if (epoch, W) == (2, 1) and os.path.exists(f'{HERE}/kill'): os.kill(os.getpid(), signal.SIGKILL)"
    lease = ["bus.lease_s=4"] if is_missed else []
    whole, killed = (sites(3, "bus.min_peers=2", *more, inside=inside) for more in ([], lease))
    assert whole.train() == [0, 0, 0]

    (killed.folder / "kill").touch()
    first, second, third = map(killed.start, range(3))
    assert second.end() == -signal.SIGKILL
    (killed.folder / "kill").unlink()
    if is_missed:
        first.until("is gone")
    second = killed.start(1, "--resume", "latest")

    assert [one.end() for one in (first, second, third)] == [0, 0, 0]
    for worker in range(3):
        assert_equal(killed.saved("final", worker), whole.saved("final", worker))
