"""Faults 21 to 27: the failures of a secure sum, with four sites on one relay.

After each, all that was written to the relay is checked against the invariants of `degan.features.secure_sum`.
"""

import contextlib
import re
import shutil
import signal
from collections import defaultdict
from collections.abc import Callable, Iterator

from tests.chaos import captured
from tests.chaos.captured import Written
from tests.chaos.fleet import LEASE_S, Fleet
from tests.chaos.trial import Scenario, Trial

ALL, AT = [0, 1, 2, 3], 4
SETTINGS = ("model.hidden=8", "mode.local_steps=2", "mode.deadline.floor_s=30", "run.checkpoint_every=2")
# No message of these kinds has anything of one site's training.
PUBLIC = {"hello", "goodbye", "stop", "round_start", "round_end", "attempt", "decline", "want"}
SHARED = {"model", "smooth", "given", "facts", "generator", "discriminator", "ema"}
# A site that was told another round than the others.
LIAR = f"""
from degan.features.secure_sum.member import SecureMember

masked = SecureMember.masked
SecureMember.masked = lambda self, attempt, step, cohort: masked(
    self, attempt, step + ((self._me, step) == (2, {AT})), cohort
)


def at_sync(point):
    pass
"""


@contextlib.contextmanager
def sites(trial: Trial, least: int | str = 3, *more: str, code: str = "") -> Iterator[Fleet]:
    """A started fleet; at the end of the block all four train, stop, and have the same weights."""
    settings = (*SETTINGS, f"privacy.secure_sum={least}", *more)
    with trial.fleet(
        4, settings=settings, mode="federated", is_durable=True, has_relay=True, code=code, pace=30
    ) as fleet:
        for number in ALL:
            fleet.start(number)
        yield fleet
        newest = max(map(fleet.step, ALL))

        def has_all() -> bool:
            lines = [line for number in ALL for line in fleet.stats(number)[-1:]]
            return any(line["step"] > newest and line["answered"] == 4 for line in lines)

        fleet.wait(has_all, "a sum of all four")
        trial.check_end(fleet, is_alike=True)
        check_wire(trial, fleet, 4 if least == "all" else int(least))


def sent(fleet: Fleet, kind: str, worker: int | None = None, round: int | None = None) -> list[Written]:
    """The first entries of the messages of a kind."""
    return [
        one
        for one in captured.entries(fleet.nodes[0])
        if (one.header.k, one.header.i) == (kind, 0)
        and worker in (None, _writer(one))
        and round in (None, one.header.r)
    ]


def _writer(one: Written) -> int:
    return int(re.search(r":(\d+):", one.key)[1])


def opened(fleet: Fleet, first_round: int = 0) -> list[list]:
    """The cards of the attempts that a leader has asked to open."""
    calls = [one.fields for one in sent(fleet, "attempt") if one.header.r >= first_round]
    return [call["attempt"]["cards"] for call in calls if call["is_open"]]


def check_wire(trial: Trial, fleet: Fleet, least: int) -> None:
    written = captured.entries(fleet.nodes[0])
    kinds = {one.header.k.partition(".")[0] for one in written} - PUBLIC - SHARED
    trial.expect(kinds == {"masked", "seed"}, f"the relay has got {sorted(kinds)}")
    trial.expect(min(map(len, opened(fleet))) >= least, "a sum of too few sites was opened")

    by_stream = defaultdict(list)
    for one in written:
        if one.header.k in ("masked", "seed") and one.header.i == 0:
            by_stream[one.key].append((one.header.k, one.fields["attempt"]))
    for key, messages in by_stream.items():
        trial.expect(len(set(messages)) == len(messages), f"{key} has answered a nonce twice")
        seeds = [place for place, (kind, _) in enumerate(messages) if kind == "seed"]
        is_newest = all(messages[place - 1] == ("masked", messages[place][1]) for place in seeds)
        trial.expect(is_newest, f"{key} has opened another attempt than its newest")
    trial.see(f"{len(opened(fleet))} sums, no plain update")


def line_of(fleet: Fleet, number: int, step: int) -> dict:
    fleet.until_step(number, step)
    return next(line for line in fleet.stats(number) if line["step"] == step)


def has_trained(fleet: Fleet, number: int, step: int) -> bool:
    return line_of(fleet, number, step)["images"] > line_of(fleet, number, step - 1)["images"]


def expect_round(trial: Trial, fleet: Fleet, answered: int, void_rounds: int) -> None:
    line = line_of(fleet, 0, AT)
    found = line["answered"], line["void_rounds"]
    trial.expect(found == (answered, void_rounds), f"answers and void rounds are {found} after round {AT}")


def vector_missing(trial: Trial) -> None:
    with sites(trial) as fleet:
        expect_round(trial, fleet, answered=3, void_rounds=0)
        uploads, batches = len(sent(fleet, "masked", 1, AT)), line_of(fleet, 1, AT)["images"] // 16
        trial.expect((uploads, batches) == (2, 2 * AT), f"worker 1 has made {uploads} uploads after {batches} batches")
        fleet.resume(3)


def vector_late(trial: Trial) -> None:
    with sites(trial, 3, "mode.deadline.floor_s=2", "mode.deadline.ceiling_s=2", "bus.lease_s=30") as fleet:
        expect_round(trial, fleet, answered=3, void_rounds=0)
        fleet.wait(lambda: sent(fleet, "masked", 3, AT), "the late vector")
        late = sent(fleet, "masked", 3, AT)[0].fields["attempt"]
        fleet.until_step(3, AT + 2)
        trial.expect(late not in {one.fields["attempt"] for one in sent(fleet, "seed")}, "its attempt was opened")


def seed_missing(trial: Trial) -> None:
    with sites(trial) as fleet:
        expect_round(trial, fleet, answered=3, void_rounds=1)
        log = fleet.text(0)
        trial.expect(0 <= log.find("worker 3 is gone") < log.find("is void"), "void before the lease has expired")
        trial.expect(has_trained(fleet, 1, AT + 1), "worker 1 has used an opened update again")
        if not fleet.is_alive(3):
            fleet.resume(3)
        fleet.until_step(3, AT + 2)
        trial.expect(not sent(fleet, "seed", 3, AT), "worker 3 has sent a seed after its lease")


def leader_dies(after: str) -> Callable[[Trial], None]:
    def run(trial: Trial) -> None:
        with sites(trial, 3, "bus.lease_s=8") as fleet:
            fleet.wait(lambda: sent(fleet, after, 1, AT) and sent(fleet, after, 2, AT), f"a {after} of round {AT}")
            fleet.incarnation(0).signal(signal.SIGKILL)
            line = line_of(fleet, 1, AT + 1)
            trial.expect((line["leader"], line["answered"]) == (1, 3), f"the next round is {line}")
            trained = [has_trained(fleet, number, AT + 1) for number in (1, 2)]
            trial.expect(trained == [after == "seed"] * 2, f"workers 1 and 2 have trained again: {trained}")
            fleet.resume(0)

    return run


def check_word_wrong(trial: Trial) -> None:
    with sites(trial, code=LIAR) as fleet:
        expect_round(trial, fleet, answered=4, void_rounds=1)
        fleet.until_step(0, AT + 1)
        trial.expect("the masks do not cancel" in fleet.text(0), "the leader has not named the cause")
        before, after = (sent(fleet, "model", 0, round)[0].payload for round in (AT, AT + 1))
        trial.expect(before == after, "the void round has changed the model")


def too_few(trial: Trial) -> None:
    with sites(trial, "all", "run.checkpoint_every=1000") as fleet:
        for number in (0, 1, 2):
            fleet.until_log(number, "fewer than 4 sites are here")
            trial.expect(
                fleet.checkpoints(number) == [AT - 1], f"worker {number} has saved {fleet.checkpoints(number)}"
            )
        trial.expect(not opened(fleet, AT) and max(map(fleet.step, ALL)) == AT, "the others have gone on")
        fleet.resume(3)


def stopped_with_too_few(trial: Trial) -> None:
    """The signal comes in the round that the frozen site makes void."""
    with sites(trial, "all") as fleet:
        fleet.wait(lambda: sent(fleet, "masked", 1, AT), f"a vector of round {AT}")
        fleet.incarnation(0).signal(signal.SIGUSR2)
        trial.expect(fleet.incarnation(0).end(40) == 0, "the leader has not ended well")
        for number in ALL:
            fleet.incarnation(number).kill()
        for number in ALL:
            fleet.resume(number)


def relay_restarts(trial: Trial) -> None:
    with sites(trial) as fleet:
        fleet.until_done(1)
        if ":kill" in trial.script:
            shutil.rmtree(fleet.nodes[0].folder / "appendonlydir")
            fleet.inject("redis0@step1:back")
        fleet.until_done(2)
        fleet.advance(ALL, 3)


def all_resume(trial: Trial) -> None:
    with sites(trial) as fleet:
        fleet.until_step(0, AT + 1)
        for number in ALL:
            fleet.incarnation(number).kill()
        reached, keys = max(map(fleet.step, ALL)), {card[3] for cards in opened(fleet) for card in cards}
        for number in ALL:
            fleet.resume(number)
        fleet.until_step(0, reached + 3)
        trial.expect(not keys & {card[3] for card in opened(fleet)[-1]}, "a restart has kept a key")
        fingerprints = set(re.findall(r"all 4 sites have the fingerprint (\S+);", "".join(map(fleet.text, ALL))))
        trial.expect(len(fingerprints) == 1, f"the fingerprints are {fingerprints}")


def identity_changes(trial: Trial) -> None:
    with sites(trial, "all") as fleet:
        fleet.until_log(0, "fewer than 4 sites are here")
        (fleet.out / "keys/3/identity.key").unlink()
        fleet.resume(3)
        for number in (0, 1, 2):
            fleet.until_log(number, "takes part in no sum with worker 3")
        trial.expect(not opened(fleet, AT), "a sum with the new identity was opened")
        accept = re.search(r"--set '(.*)'", fleet.text(0))[1]
        for number in (0, 1, 2):
            fleet.incarnation(number).kill()
        for number in (0, 1, 2):
            fleet.start(number, "--resume", "latest", has_faults=False, settings=(accept,))


def scenarios() -> list[Scenario]:
    def one(number: int, name: str, expected: str, run: Callable[[Trial], None], faults: str = "") -> Scenario:
        is_quick = run in (vector_missing, too_few)
        return Scenario(number, name, "federated, secure sum", expected, run, lambda draw: faults, is_quick)

    before, after = f"w3@step{AT}.before_publish", f"w3@step{AT}.after_publish"
    void, same = "void after the lease; all train again", "all go on with new masks"
    return [
        one(21, "a site dies before its vector", "one more upload, no training", vector_missing, f"{before}:kill"),
        one(22, "a vector is late", "its attempt is never opened", vector_late, f"{before}:stop:6s"),
        one(23, "a site dies before its seed", void, seed_missing, f"{after}:kill"),
        one(23, "a site is frozen before its seed", void, seed_missing, f"{after}:stop:{2.5 * LEASE_S:g}s"),
        one(24, "the leader dies before the opening", "no training", leader_dies("masked"), f"{before}:stop:4s"),
        one(24, "the leader dies during the opening", "all train again", leader_dies("seed"), f"{after}:stop:4s"),
        one(25, "the check word is wrong", "void; the model is unchanged", check_word_wrong),
        one(26, "too few sites are left", "the others save and wait", too_few, f"{before}:kill"),
        one(
            26,
            "a site returns with another identity",
            "no sum until it is accepted",
            identity_changes,
            f"{before}:kill",
        ),
        one(
            26,
            "all are to stop, and too few are left",
            "no hang",
            stopped_with_too_few,
            f"{before}:stop:12s",
        ),
        one(27, "the relay restarts from its disk", same, relay_restarts, f"redis0@step{AT}:restart:1s"),
        one(27, "the relay restarts empty", same, relay_restarts, f"redis0@step{AT}:kill"),
        one(27, "the relay is away for longer than a lease", same, relay_restarts, f"redis0@step{AT}:restart:6s"),
        one(27, "all sites are killed, and resume", same, all_resume),
    ]
