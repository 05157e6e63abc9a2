"""One site's part in a private recipe: its images as rows, its patients, and its ledger."""

import contextlib
import functools
import logging
import os
import secrets
import time
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path

import msgspec
import numpy as np

from degan.data.base import batch_size_for
from degan.data.census import own_settings
from degan.data.dataset_summary import DatasetSummary
from degan.data.history import History
from degan.data.shard import Shard
from degan.errors import SettingsError, UsageError
from degan.features.privacy import privacy_record, units, unrecorded
from degan.features.privacy.earlier_runs import EarlierRun, EarlierRuns
from degan.features.privacy.gaussian import epsilon_of, mu_of
from degan.features.privacy.ledger import BUDGET_TOLERANCE, BudgetError, Ledger, charged
from degan.features.privacy.lost_charges import Witness, lost_charges, receipt_of
from degan.features.privacy.noisy_sum import NoisySum, noise_std, patient_weights
from degan.features.privacy.paid_answers import PaidAnswer, PaidAnswers
from degan.features.privacy.recipe import PrivateRecipe, State, SumSpec
from degan.migrations.settings import as_hashed
from degan.settings import agreed, parse
from degan.settings.schema.experiment import Experiment
from degan.settings.schema.privacy import Epsilon
from degan.storage.runs import contributors
from degan.storage.runs.provenance import digest_of, seat_of, seats_of
from degan.utils.paths import LEDGER_VARIABLE
from degan.utils.service_terms import POLICY, note_empty_budget, own_keys
from peers.bus.interface import Bus
from peers.errors import LeaseExpiredError

log = logging.getLogger(__name__)

BATCH_SIZE = 128
# The interval between progress lines.
LOG_INTERVAL_S = 30.0
# How long a worker waits for another run to give up its reservation, and how often it asks.
RIVAL_TIMEOUT_S, RIVAL_POLL_S = 30.0, 0.2
# The beginnings of the settings on which an answer depends.
ANSWER_SETTINGS = ("data.", "model.", "classifier.", "privacy.", "seed")


class _Policy(msgspec.Struct):
    budget: Epsilon | None


class PrivateSite:
    """The only path from a worker's data to a message.

    Args:
        history: the dataset's history; None for a built-in dataset.
        home: the worker's folder; also an attribute.
        may_resume: whether a start without a checkpoint continues a run that has paid for answers.

    Attributes:
        counts: the units of its weights.
        noise_sites, tick_s: from the settings.
        deviation: the standard deviation of this site's noise in a release with all of the run's budget.
        warn: warns the operator of a ledger that lacks charges.

    Raises:
        UsageError: the images cannot be read, or their intensity range would be derived from the data.
    """

    def __init__(
        self,
        settings: Experiment,
        worker: int,
        recipe: PrivateRecipe,
        shard: Shard,
        found: DatasetSummary,
        history: History | None,
        home: Path,
        may_resume: bool = False,
    ):
        privacy, source = settings.privacy, shard.source
        assert privacy.epsilon is not None, "only such a run has a recipe"
        if found.scales and not settings.data.window:
            raise SettingsError(
                "data.window: these images have more than 8 bits, and with privacy.epsilon their range must not follow "
                "from the data; declare it, such as [0, 4095]"
            )
        self.recipe = recipe
        self._shard = shard
        self._settings = settings
        self.noise_sites = privacy.noise_sites(settings.workers)
        self.tick_s = privacy.tick_s

        self.home = home
        self.warn: Callable[[str], None] = log.warning
        self._witness = Witness(settings, worker, home)
        self._relay: Bus | None = None
        self._worker = worker
        # The mu^2 charged since this start, and whether the budget is known to cover the stages that are left.
        self._charged = 0.0
        self._can_finish = False
        self._mu = mu_of(privacy.epsilon, privacy.delta)
        self._step = max((int(path.name) for path in home.glob("checkpoints/*") if path.name.isdecimal()), default=None)
        stored = privacy_record.read(home) if may_resume or self._step is not None else None
        receipt = secrets.token_hex(16)
        if may_resume and settings.security.study is not None:
            receipt = receipt_of(settings, seats_of(settings)[worker])
        self._record = stored or unrecorded.first_record(receipt, self._step)
        self._earlier = EarlierRuns(settings, self._record.receipt)

        lookup = unrecorded.unlinked_accounts()
        own = settings.data if settings.security.study is None else own_settings(settings.data, own_keys())
        found_units = units.find(settings.data, own, source, history, lookup)
        images = found_units.images
        split = [settings.data.split, settings.workers, settings.seed, found.digest]
        division = msgspec.json.encode(split).decode() if settings.splits_one_dataset else ""
        self.ledger = Ledger(
            images.digests,
            images.units,
            division,
            worker,
            privacy.budget or privacy.epsilon,
            privacy.delta,
        )
        unrecorded.link_images(self.ledger, images, lookup)
        found_units = unrecorded.units_of(self._record, found_units, source)
        if self._step and self._has_contributed():
            costs = [self._share([stage]) * self._mu**2 for stage in recipe.stages]
            self._record = unrecorded.with_charges(self._record, self.ledger, found_units.counts, costs, self._step)

        terms = {key: value for key, value in as_hashed(agreed(settings)).items() if key.startswith(ANSWER_SETTINGS)}
        run = digest_of([self._record.receipt, terms, recipe.digest, self.noise_sites, division])
        self._answers = PaidAnswers(self.ledger, run)
        self._sharing: str | None = "" if self.noise_sites == 1 else None
        if (known := self._known_charges()) > self._record.charged * (1 + BUDGET_TOLERANCE):
            counts = self._record.units or (found_units.counts,)
            self._record = msgspec.structs.replace(self._record, charged=known, units=counts)

        self._patients, self.counts = found_units.of_sample, found_units.counts
        # If the workers divide one dataset, a patient's weights add up to 1 over all of them.
        self._weights = patient_weights(self._patients)[shard.indices]
        self.deviation = noise_std(self._mu, 1.0, self.noise_sites)

    @property
    def patients(self) -> int:
        """The number of units among this worker's samples."""
        return len(np.unique(self._patients[self._shard.indices]))

    def lines(self) -> list[str]:
        """Lines for the site's log: what is protected, and how much budget is spent. Raises UsageError."""
        privacy, counts = self._settings.privacy, self.counts
        hint = "; if a patient has several, name the patients with data.group_by" if not counts.is_patient else ""
        if counts.invited_by:
            hint = "; if these are patients, confirm that with --group-by, or else name the patients with it"
        lost = sum(self._lost_charges().values())
        lines = [
            f"privacy: epsilon {privacy.epsilon:g}, delta {privacy.delta:g} for {counts}{hint}",
            f"privacy: {self._describe_spending(lost)}; the ledger is {self.ledger.folder}",
        ]
        if lost:
            lines.append(
                "warning: this ledger lacks charges of this site's runs, which are entered again; it may lack others "
                f"too, so if there is another ledger, stop the run and set {LEDGER_VARIABLE} to that"
            )
        remaining = self._remaining()
        if self._step and self.ledger.is_available(self.needed()) and not self.ledger.is_available(remaining):
            lines.append(
                "warning: this site has paid for a round whose answer it lacks; if the round is repeated, the run "
                f"stops there, unless privacy.budget is {self.ledger.budget_for(remaining):g}"
            )
        if privacy.delta * counts.units > 1:
            # Gaussian noise has an epsilon at every delta, so it never exposes a patient outright.
            delta = 0.1 / counts.units
            lines.append(
                f"privacy: the same noise gives epsilon {epsilon_of(self._mu, delta):.2f} at delta {delta:.1e}"
            )
        return lines

    def _describe_spending(self, lost: float) -> str:
        spent, budget = self.ledger.epsilon(lost), self.ledger.budget
        known = f"epsilon {spent:.2f} of the budget {budget:g} has been spent on this data"
        unknown, runs = self._earlier.unknown(self._witness.own)
        if unknown:
            most = self.ledger.epsilon(lost + unknown)
            return f"{known}; {most:.2f} counts, because no record shows the end of {_names(runs)}"
        if not (unheard := self._witness.gaps.unheard):
            return known
        amount = f"at least {known}" if spent else f"it is unknown how much of the budget {budget:g} has been spent"
        return f"{amount}; state was lost, and {', '.join(unheard)} may know charges that this site lacks"

    def check_budget(self) -> None:
        """Refuse a run that the budget cannot cover, and reserve nothing. Raises UsageError."""
        if needed := self.needed():
            lost = sum(self._lost_charges().values())
            self.ledger.check(needed, lost)
            self._check_earlier_runs(lost + needed)

    def _check_earlier_runs(self, amount: float) -> None:
        """Raise BudgetError if only the unknown charges of earlier runs keep this mu^2 from the budget."""
        unknown, runs = self._earlier.unknown(self._witness.own)
        if not unknown or self.ledger.is_available(amount + unknown) or not self.ledger.is_available(amount):
            return
        fix = "add " + " ".join(f"--approve {run.key}" for run in runs)
        if note_empty_budget():
            fix = f"add {', '.join(run.key for run in runs)} to differences in the policy"
        raise BudgetError(
            f"privacy.budget: {self.ledger.budget:g} may not be enough: this site was invited to {_names(runs)}, "
            f"and no record shows what that has cost; with it, this run makes epsilon "
            f"{self.ledger.budget_for(amount + unknown):g}; restore the ledger {self.ledger.folder}, raise the budget, "
            f"or, if the site has never lost its ledger or has never taken part in that, {fix}"
        )

    @contextlib.contextmanager
    def reserving_budget(self, check_cancelled: Callable[[], None]) -> Iterator[None]:
        """A context that holds the budget for the rest of the run. Raises UsageError: too little is left."""
        self._enter_lost_charges()
        self.ledger.complete_receipt(self._record.receipt, self._record.charged)
        with contextlib.closing(self.ledger):
            if needed := self.needed():
                self._check_earlier_runs(needed)
                self._reserve(needed, check_cancelled)
            # An extended or finished run is not charged for its new invitation.
            invited = EarlierRun.of(self._settings, seat_of(self._settings, self._worker))
            is_free = not needed or invited.receipt != self._record.receipt
            self._earlier.settle([invited.key] if is_free else [])
            yield

    def read_marks(self, relay: Bus) -> None:
        """Learn from a study's relay what this site has spent in all its runs. Raises as `Witness`."""
        self._witness.read(relay, of_all_runs=True)
        self._witness.read_finished(relay, self.ledger.spent())

    def connect(self, relay: Bus) -> None:
        """From now on, compare the ledger with the marks at a study's relay. Raises as `catch_up`."""
        self._relay = relay
        self.read_marks(relay)
        self.catch_up()
        self.publish_charges()

    def publish_charges(self) -> None:
        """Call this before an answer leaves. Raises PeersError."""
        if self._relay is not None:
            self._witness.note(self._record.receipt, self._record.charged)
            self._witness.note_start(self._record.receipt, self._charged)
            self._witness.publish(self._relay)

    def catch_up(self, stage: int = 0) -> None:
        """Enter what the study has seen of this site, which has answered all stages before `stage`.

        Raises:
            UsageError, PeersError: as `Witness`, or too little budget is left.
        """
        if self._relay is None:
            return
        self._witness.read(self._relay)
        self._witness.note(self._record.receipt, self._share(self.recipe.stages[:stage]) * self._mu**2)
        if lost := self._enter_lost_charges():
            self.write_record()
            self.check_budget()
        if self._record.receipt in lost and self.noise_sites > 1:
            raise LeaseExpiredError("this site has lost its share of the noise")

    def _enter_lost_charges(self) -> dict[str, float]:
        """Enter and return the `_lost_charges`."""
        lost = self._lost_charges()
        if self._record.receipt in lost:
            # The other sites must not repeat their shares of the noise beside a new one of this site.
            self._answers.renew_identity()
        for receipt, amount in lost.items():
            self.ledger.restore(amount, receipt)
        if lost:
            self._can_finish = False
            self.warn(f"warning: the ledger had lost charges; with them it is at epsilon {self.ledger.epsilon():.2f}")
        return lost

    def write_record(self) -> None:
        """Write the worker's record; call it before the first checkpoint of this start. Raises UsageError."""
        privacy_record.write(self.home, self._record)

    def _reserve(self, amount: float, check_cancelled: Callable[[], None]) -> None:
        # Two runs that start together may each get some of their workers' budget. Only worker 0 gives up at once, which
        # ends one run and frees the rest for the other.
        deadline_s = time.monotonic() + RIVAL_TIMEOUT_S * (self._worker > 0)
        while time.monotonic() < deadline_s and self.ledger.is_available(amount):
            if self.ledger.try_reserve(amount):
                return
            check_cancelled()
            time.sleep(RIVAL_POLL_S)
        self.ledger.reserve(amount)

    def needed(self) -> float:
        """The mu^2 that the run needs at least; a round whose answer is lost needs more."""
        if self._step is None and self._settings.security.study is None:
            return self._remaining()
        needed = min(self._remaining(), self._mu**2 - self._record.charged)
        return needed if needed > BUDGET_TOLERANCE * self._mu**2 else 0.0

    def _remaining(self) -> float:
        """The mu^2 of the rounds after the newest paid answer, or else after the newest checkpoint."""
        if self._answers.paid:
            return self._share(self.recipe.stages[max(self._answers.paid)[0] + 1 :]) * self._mu**2
        return self._share(self.recipe.stages[self._step or 0 :]) * self._mu**2

    def _known_charges(self) -> float:
        """The mu^2 that the ledger has of this worker's run. After a crash its receipt may lack the newest answer."""
        of_answers = self._share([self.recipe.stages[stage] for stage, _ in self._answers.paid]) * self._mu**2
        return min(self.ledger.spent(), max(of_answers, charged(self._record.receipt)))

    def _lost_charges(self) -> dict[str, float]:
        """By receipt, the mu^2 that the ledger lacks of this run, and of the site's other runs in its study."""
        lost, record = lost_charges(self._witness.own), self._record
        if record.receipt in lost and (seen := self._witness.own[record.receipt]) > record.charged:
            self._record = msgspec.structs.replace(record, charged=seen, units=record.units or (self.counts,))
        lost[record.receipt] = self._unknown_charges()
        return {receipt: amount for receipt, amount in lost.items() if amount}

    def _unknown_charges(self) -> float:
        """The mu^2 that this worker has spent in this run, and that the ledger lacks."""
        unknown = self._record.charged - self._known_charges()
        return unknown if unknown > BUDGET_TOLERANCE * self._mu**2 else 0.0

    def _has_contributed(self) -> bool:
        seats = contributors.read(self.home)
        return seats is None or seats_of(self._settings)[self._worker] in seats

    def _charge(self, stage: int, state: State, amount: float, planned: float, values: np.ndarray) -> None:
        record = self._record
        self._follow_policy()
        sharing = secrets.token_hex(8) if self._sharing is None else self._sharing
        answer = PaidAnswer(values.astype(np.float32), state)
        if not self._can_finish:
            # Only the question shows which stages are repeated. Answers to a run that cannot end would be wasted.
            stages = enumerate(self.recipe.stages[stage:], stage)
            unpaid = [sums for number, sums in stages if (number, sharing) not in self._answers.paid]
            self.ledger.check(self._share(unpaid) * self._mu**2)
            self._check_earlier_runs(self._share(unpaid) * self._mu**2)
            self._can_finish = True
        self._answers.pay(stage, sharing, answer, amount, planned, record.receipt)
        self._charged += amount
        counts = tuple(dict.fromkeys([*record.units, self.counts]))
        self._record = msgspec.structs.replace(record, charged=record.charged + amount, units=counts)
        self.write_record()

    def _follow_policy(self) -> None:
        """Take the budget from a service's policy. While that is invalid, the last budget holds."""
        if not (path := os.environ.get(POLICY)):
            return
        with contextlib.suppress(OSError, ValueError, UsageError, msgspec.MsgspecError):
            policy = msgspec.convert(parse(Path(path).read_text(encoding="utf-8"), path), _Policy)
            self.ledger.budget = policy.budget or self._settings.privacy.epsilon or self.ledger.budget

    @staticmethod
    def _share(stages: Sequence[Sequence[SumSpec]]) -> float:
        return sum(one.share for stage in stages for one in stage)

    @functools.cached_property
    def inputs(self) -> np.ndarray:
        """The recipe's row of each image. A worker computes them before the rendezvous."""
        shard = self._shard
        rows = []
        next_log_s = time.monotonic() + LOG_INTERVAL_S
        size = batch_size_for(BATCH_SIZE, shard.source.sample_shape)
        for start in range(0, len(shard), size):
            if time.monotonic() > next_log_s:
                log.info(
                    "starting: computing the features, %d of %d images", start, len(shard), extra={"topic": "features"}
                )
                next_log_s += LOG_INTERVAL_S
            rows.append(self.recipe.inputs(shard.take(np.arange(start, min(start + size, len(shard)))).samples))
        return np.concatenate(rows)

    def noise_identity(self) -> str:
        """See `degan.features.secure_sum.sites.SharedNoise`."""
        return self._answers.identity()

    def share_with(self, identities: Sequence[str]) -> None:
        """See `degan.features.secure_sum.sites.SharedNoise`."""
        sharing = digest_of(identities) if identities else None
        self._can_finish &= sharing == self._sharing
        self._sharing = sharing

    def paid_answer(self, stage: int) -> PaidAnswer | None:
        """The answer that a repetition of this stage gets; None if it needs a new one. Raises UsageError."""
        return None if self._sharing is None else self._answers.get(stage, self._sharing)

    def release(self, stage: int, state: State) -> np.ndarray:
        """The noised sums of a stage padded with zeros, float32 (`answer_size`,); all zeros after the last stage.

        A stage is paid for once. It then gets the same bits whatever the state, so no noise is added to two sums.

        Raises:
            UsageError, PeersError: the ledger refuses, or as `catch_up`.
        """
        answer = np.zeros(self.recipe.answer_size, np.float32)
        stages = self.recipe.stages
        self.catch_up(stage)
        if (paid := self.paid_answer(stage)) is not None:
            answer[: paid.values.size] = paid.values
            if not all(_is_close(one, state[name]) for name, one in paid.question.items()):
                log.warning("warning: stage %d is asked from another model; this site repeats its answer", stage + 1)
        elif stage < len(stages):
            # No state that a leader sends may cause a warning or an error that depends on the data.
            with np.errstate(all="ignore"):
                terms = self.recipe.terms(stage, state, self.inputs, self._shard.labels)
            charge = functools.partial(self._charge, stage, state)
            noisy_sum = NoisySum(self._weights, self._mu, self.noise_sites, charge)
            values = noisy_sum.release(terms, self._share(stages[stage + 1 :]))
            answer[: values.size] = values
        return answer


def _names(runs: Sequence[EarlierRun]) -> str:
    return ", ".join(f"the experiment {run.name!r}" for run in runs)


def _is_close(first: np.ndarray, second: np.ndarray) -> bool:
    """Whether two arrays differ by no more than the arithmetic of two machines."""
    return first.shape == second.shape and np.allclose(first, second, rtol=1e-3, atol=1e-6)
