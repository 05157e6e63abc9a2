"""Faults in the rounds of a script: a member that dies, a lost answer, and passes that are repeated."""

import signal

import pytest

from degan.storage.runs import events
from degan.storage.runs.lines import read_lines
from tests.degan.features.script.scripts import assert_equal
from tests.degan.features.script.test_workers import sites  # noqa: F401

pytestmark = pytest.mark.slow


@pytest.mark.costly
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


LOSE_ANSWER = """\
model, x, y = (one.double() for one in (model, x, y))
from peers.session.session import Session
send, lost = Session.send, [("result", 2), ("decline", 2)]
Session.send = lambda self, peer, *words: lost.remove(words[:2]) if words[:2] in lost else send(self, peer, *words)
"""


@pytest.mark.costly
def test_a_lost_answer_does_not_hold_a_round_without_a_deadline(sites):  # noqa: F811
    run = sites(2, "bus.min_peers=1", "bus.lease_s=2", before=LOSE_ANSWER)
    assert run.train() == [0, 0]

    lines = read_lines(run.run / "w0" / "stats.jsonl")
    assert [line["answered"] for line in lines if line["step"]] == [2, 1, 2, 2]
    assert_equal(run.saved("final", 1), run.saved("final", 0))
    (warning,) = events.warnings_of(run.run / "w1")
    assert "classifier.0.weight is float64" in warning


ACCOUNTANT = """\
class Passes(Momentum):
    is_accountant = True
accountant, rounds = Passes(), degan.rounds
degan.rounds = lambda model, keep, **more: rounds(model, keep=[*keep, accountant], **more)
"""


@pytest.mark.costly(in_ci=1)
@pytest.mark.parametrize(("killed_in", "counted"), [(1, [0, 0, 1, 2, 3]), (3, [0, 1, 2, 2, 3])])
def test_an_accountant_counts_the_passes_that_were_sent_after_the_checkpoint(sites, killed_in, counted):  # noqa: F811
    inside = (
        "accountant.state['passes'] = accountant.state.get('passes', []) + [epoch]\n"
        f"if epoch == {killed_in} and os.path.exists(HERE + '/kill'): os.kill(os.getpid(), signal.SIGKILL)"
    )
    run = sites(1, "run.checkpoint_every=2", before=ACCOUNTANT, inside=inside, after="print(accountant.state)")
    (run.folder / "kill").touch()
    assert run.train() == [-signal.SIGKILL]
    (run.folder / "kill").unlink()

    assert run.train("--resume", "latest") == [0]
    assert str({"passes": counted}) in run.started[1].text
