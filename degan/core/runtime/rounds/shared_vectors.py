"""The shared vectors of a run, as one worker holds them: posted by the leader, read by the workers that need them.

`HeldVectors` holds their values without I/O, and the arena (the simulator) uses it too; `SharedVectors` adds the
boards.

The shared vectors are sent concatenated. Usually the cohort gets them each round. If `ask` returns different vectors,
the shared vectors are posted on a board for the potential leaders, with all that the next leader needs, every `standby`
rounds (`on_demand`: every round).

Invariants: a version has the same value on all workers, because the leader rounds it with the codec before using it
(`degan.core.runtime.rounds.encoding`).
"""

import contextlib
import functools
import weakref
from collections.abc import Collection, Iterator, Mapping
from typing import Any

import numpy as np

from degan.core.runtime.driver import Driver
from degan.core.runtime.program import Program
from degan.core.runtime.rehearsal import Rehearsal, Sizes, copy_vectors, returned_sizes
from degan.core.runtime.rounds.aggregator import Aggregator
from degan.core.runtime.rounds.encoding import RoundEncoding
from degan.core.runtime.rounds.layout import (
    ASKED,
    EMA,
    KEPT_ROUNDS,
    MODEL,
    MOMENTS,
    SHARED,
    moment_names,
)
from degan.core.runtime.rounds.link import Link
from degan.core.runtime.rounds.peer_fields import read_count, read_counters
from degan.core.runtime.rounds.receipts import Receipts
from degan.core.runtime.rounds.recovery import FETCH_ERRORS, GIVEN, ModelRecovery, Version, digest_of, version_of
from degan.core.runtime.trained_averages import RoundAverages
from degan.core.runtime.training import Training
from degan.errors import UsageError
from degan.settings.schema.modes import as_round_settings
from degan.training.learner.protocol import stepped
from degan.training.optim import names
from degan.utils.allocator import release_freed_blocks
from peers.bus.states import Vectors
from peers.codecs.differences import Encoded
from peers.errors import MessageError
from peers.session.references import KEY
from peers.types import PeerMessage
from peers.vectors.divergence import rms

# In a checkpoint: the networks with which this worker answers next.
OWN_NETWORKS_PREFIX = "trained"

# The field of a round's announcement with the sync point whose state is the question.
ENDED_IN = "ended_in"
LARGE_BYTES = 8 * 2**20
# For larger shared vectors the exchange sets the peak of memory, and takes far longer than the page faults.
RELEASE_ABOVE_BYTES = 64 * 2**20


class HeldVectors:
    """The shared vectors that one worker holds.

    Args:
        program, found: the algorithm, and the vectors that it sends.
        training: this worker's networks.

    Attributes:
        model: the concatenated shared vectors. Only `merge` may change them in place, and only if `is_separate`.
        encoding: all that depends on the codec.
        receipts: which answers were merged into them.
        is_separate: whether the cohort gets the vectors of `ask` instead of the shared vectors.
        trains_in_place: whether the leader's networks have the result of `merge` already.
    """

    def __init__(self, program: Program, found: Rehearsal, training: Training):
        settings = program.settings
        self._mode = as_round_settings(settings.mode)
        self._name = settings.mode.algorithm
        self._found, self._training, self._learner = found, training, training.learner
        sizes = self._learner.sizes
        self.encoding = self.new_encoding(program)
        model_names = training.vectors or []
        self._model_size = names.size_of(sizes, model_names)
        self.model: np.ndarray = np.zeros(0, np.float32)
        self.receipts = Receipts(program.algorithm, settings.max_workers)
        self.is_separate = found.asked is not None
        # A `zero_copy` algorithm returns the networks that it has trained; any other algorithm may return something
        # else.
        self.trains_in_place = self.is_separate and found.leader_trains and not training.copies
        # `answer` may load only a part of the shared vectors and keep the rest personal. A `zero_copy` algorithm loads
        # all, and a leader that trains in `merge` has no networks other than the shared ones.
        keeps_own = training.copies and not found.leader_trains
        self._own_names = model_names if keeps_own else []
        self._own: Vectors = {}
        self._untrained: dict[int, int] = {}

    def new_encoding(self, program: Program) -> RoundEncoding:
        """Create the object that rounds the shared vectors, and encodes questions and answers."""
        return RoundEncoding(program.settings, self._learner, self._found)

    # --- by name and concatenated -------------------------------------------------------------

    def check_sizes(self, method: str, vectors: Any, sizes: Sizes) -> None:
        """Raises UsageError: the vectors that a method has returned differ from the rehearsal's."""
        if (actual := returned_sizes(self._name, method, vectors)) != sizes:
            raise UsageError(
                f"{self._name}.{method}: returned {sizes} at first, and now {actual}; return the same names and sizes"
            )

    def joined(self, method: str, vectors: Any, sizes: Sizes) -> np.ndarray:
        """Concatenate the vectors that a method has returned. Raises as `check_sizes`."""
        self.check_sizes(method, vectors, sizes)
        parts = [vectors[name] for name in sizes]
        # Only a `zero_copy` algorithm promises not to change what it has returned.
        return parts[0] if len(parts) == 1 and not self._training.copies else np.concatenate(parts)

    def split(self, values: np.ndarray, sizes: Sizes) -> Vectors:
        """The inverse of `joined`; copies, unless the algorithm is `zero_copy`."""
        vectors = names.split(values, sizes, sizes)
        return copy_vectors(vectors) if self._training.copies else vectors

    def by_name(self) -> Vectors:
        """The shared vectors, for the algorithm."""
        return self.split(self.model, self._found.given)

    # --- in this worker's networks ------------------------------------------------------------

    def hold(self) -> None:
        """Load the shared vectors that are networks into the learner, until `release`. Raises as `Variances.check`."""
        if self._own_names and not self._own:
            self._own = self._learner.state(self._own_names)[0]
        for name, vector in names.split(self.model, self._found.given, self._found.given).items():
            if name == MODEL and vector.size == self._model_size:
                self._training.load_model(vector)
            elif self._is_network(name):
                self._training.load(name, vector)
        self._training.variances.check()

    @contextlib.contextmanager
    def holding(self) -> Iterator[None]:
        """Like `hold`, during an answer, which afterwards continues with the networks as they were."""
        self._training.writes.before_change()
        own = self._own
        try:
            with self._learner.restoring(self._training.vectors or ()):
                self.hold()
                yield
        finally:
            self._own = own

    def whole_model(self) -> np.ndarray | None:
        """The shared vector that is the model, if there is one."""
        model = names.split(self.model, self._found.given, self._found.given).get(MODEL)
        return None if model is None or model.size != self._model_size else model

    def magnitude(self) -> float:
        """The root mean square of the shared vectors that are weights, without their running statistics."""
        vectors = names.split(self.model, self._found.given, self._found.given)
        if MODEL in vectors and vectors[MODEL].size == self._model_size:
            return rms([vectors[MODEL][: self._learner.size]])
        return rms(one[: self._learner.sizes[name]] for name, one in vectors.items() if name in self._learner.sizes)

    def release(self) -> None:
        """Before an answer: restore the networks to how this worker's last answer left them, undoing `hold`."""
        if self._own:
            self._learner.load(self._own, {})
            self._own = {}

    def before_save(self) -> None:
        """Called before the networks are saved or sent, which may hold this worker's own update. Raises as `hold`."""

    def own_networks(self) -> Vectors:
        """The networks that `release` would load, by their names in a checkpoint."""
        return {f"{OWN_NETWORKS_PREFIX}.{name}": vector for name, vector in self._own.items()}

    def load_own_networks(self, arrays: Vectors) -> None:
        """The inverse of `own_networks`, among the other arrays of a checkpoint."""
        self._own = {
            name: arrays[f"{OWN_NETWORKS_PREFIX}.{name}"]
            for name in self._own_names
            if f"{OWN_NETWORKS_PREFIX}.{name}" in arrays
        }

    def _is_network(self, name: str) -> bool:
        return bool(names.network_vectors(self._learner.sizes, name))

    def non_network_state(self) -> Vectors:
        """The shared vectors that the learner does not hold, their receipts and the codec's state, for a checkpoint."""
        vectors = names.split(self.model, self._found.given, self._found.given)
        return (
            self.receipts.state()
            | self.encoding.state()
            | {
                f"{SHARED}.{name}": vector
                for name, vector in vectors.items()
                if not self._is_network(name) and not (name == MODEL and vector.size == self._model_size)
            }
        )

    def start(self, driver: Driver) -> None:
        """Start the algorithm, and take its first shared vectors."""
        self.model = self.encoding.begin(self.joined("start", driver.start({}), self._found.given), {})

    def resume(self, driver: Driver, arrays: Vectors) -> None:
        """Start the algorithm from a checkpoint: the learner has its networks, and `arrays` has `non_network_state`."""
        vectors = dict(driver.start(arrays))
        for name, initial in vectors.items():
            if f"{SHARED}.{name}" in arrays:
                vectors[name] = arrays[f"{SHARED}.{name}"]
            elif name == MODEL and initial.size == self._model_size:
                vectors[name] = self._training.model()
            elif self._is_network(name):
                vectors[name] = self._training.network(name)
        self.model = self.encoding.begin(self.joined("start", vectors, self._found.given), arrays)
        self.receipts.load_state(driver, arrays)

    # --- with the answers of a round ----------------------------------------------------------

    def note_left_out(self, has_gate: bool) -> None:
        """The next round replaces a diverged worker's weights, but its optimiser's momentum would ruin them again."""
        self.encoding.note_left_out()
        # The norm gate also leaves out an honest worker's spikes.
        if not has_gate:
            self._learner.note_diverged()

    def answer(self, driver: Driver, asked: Mapping[str, np.ndarray], steps: int) -> Mapping[str, np.ndarray]:
        """Compute this worker's answer; `steps` is the number of local steps that have been merged so far."""
        self.release()
        if self._mode.optimiser_state == "reset":
            stepped(self._learner).reset_optimisers()
        with self._training.with_optimiser_steps(steps):
            answer = driver.answer(asked)
        self.receipts.note_answer(driver)
        if self.model.nbytes > RELEASE_ABOVE_BYTES:
            release_freed_blocks()
        return answer

    def decode_answer(self, answer: PeerMessage, question: np.ndarray) -> None:
        """As the leader: turn a member's message into its answer, in place; an invalid one becomes NaN."""
        try:
            self.encoding.note_answer(self.encoding.decode_answer(Encoded(answer.values, answer.extras), question))
        except ValueError:
            answer.values[:] = np.nan

    def note_untrained(self, masks: dict[int, int]) -> None:
        """Before a merge, take each worker's `Learner.untrained_averages`."""
        self._untrained = masks

    def _statistics_in(self, vectors: np.ndarray) -> np.ndarray:
        return names.split(vectors, self._found.given, self._found.given)[MODEL][self._learner.size :]

    def _round_averages(self, weights: Mapping[int, float]) -> RoundAverages | None:
        """Before a merge with these weights; None if all EMAs are trained."""
        if not any(self._untrained.values()) or self.whole_model() is None:
            return None
        return RoundAverages(self._learner, self._statistics_in(self.model), weights, self._untrained)

    def merge(self, driver: Driver, aggregator: Aggregator) -> np.ndarray:
        """Merge a round's answers; returns the next shared vectors, concatenated."""
        received = aggregator.result()
        shared = self.by_name()
        given = dict(shared)
        averages = self._round_averages(received.weights)
        returned = driver.merge(shared, received)
        is_in_place = not self._training.copies and _are_same_arrays(returned, given)
        merged = self.model if is_in_place else self.joined("merge", returned, self._found.given)
        if averages is not None:
            averages.correct(self._statistics_in(merged))
        merged = self.encoding.round_shared(merged, self.model, driver.algorithm.t)
        self.receipts.note_merge(driver.algorithm.t, aggregator.counted)
        reference = weakref.ref(received)
        del received
        if (retained := reference()) is not None:
            # The memory of the answers is reused.
            retained.keep()
        return merged


def _are_same_arrays(returned: Any, given: Vectors) -> bool:
    return isinstance(returned, Mapping) and {name: id(one) for name, one in returned.items()} == {
        name: id(one) for name, one in given.items()
    }


class SharedVectors(HeldVectors):
    """Posts and reads the shared vectors of one worker; main thread only.

    Attributes:
        version: the model's version: the term of its leader, and the round that produced it.
        steps: the number of sequential local steps that produced the model.
        is_large: whether Redis keeps only what a reader may lack; for small vectors that is not worth a command.
    """

    def __init__(self, program: Program, link: Link, training: Training):
        super().__init__(program, link.rehearsal, training)
        self._standby, self._may_lead = link.mode.standby, link.may_lead
        self._rounds = link.rounds
        self._recovery = ModelRecovery(link.rounds, link.log)
        self._predicted, self._log = link.predicted, link.log
        self._references = link.references
        self._question_name = ASKED if self.is_separate else MODEL
        sizes = self._learner.sizes
        self._bytes = {name: link.layout.board_layout.payload_bytes(name) for name in link.layout.states}
        self._given_bytes = 0 if self.is_separate else link.layout.payload_bytes(GIVEN)
        self._average_names = names.ema_vectors(sizes)
        self._moment_names = moment_names(self._learner, self._found)
        # Requesting any vector of a network also returns its counters.
        statistics = [name for name in sizes if name.endswith(names.BUFFERS)]
        self._state_names = [*statistics, *self._average_names, *self._moment_names]
        self.version: Version = (0, 0)
        self.steps = 0
        # As the leader: the newest version on the board for potential leaders.
        self._posted: Version = (0, 0)
        # The newest vectors of `ask`, concatenated, if they are not the shared vectors.
        self._request: np.ndarray | None = None
        # As the leader: the newest round's cohort.
        self._cohort: Collection[int] = ()
        self.is_large = self._bytes[MODEL] > LARGE_BYTES
        # As the leader: the version on the board `round_end` and its round there; None if the board is empty.
        self._ended: tuple[Version, int] | None = None

    def merge(self, driver: Driver, aggregator: Aggregator) -> np.ndarray:
        if self.is_separate:
            # The sender thread may still be reading the vectors that `merge` changes.
            self._rounds.session.drain()
        return super().merge(driver, aggregator)

    def adopt(self, model: np.ndarray, version: Version, steps: int) -> None:
        """Adopt new shared vectors; a worker that may lead updates G's EMA as well."""
        if model is not self.model:
            self._rounds.recycle([self.model])
        self.model, self.version = model, version
        new_steps, self.steps = max(0, steps - self.steps), steps
        if self._may_lead:
            if not self.trains_in_place:
                self.hold()
            self._learner.average((0, self._learner.size), new_steps)

    def to_plain(self) -> dict[str, Any]:
        """The values for a checkpoint."""
        return {"version": list(self.version), "steps_taken": self.steps}

    def load_plain(self, values: dict[str, Any]) -> None:
        """The inverse of `to_plain`. Older MD-GAN checkpoints have no step count."""
        term, round, *_ = map(int, values.get("version") or (0, 0))
        self.version, self.steps = (term, round), int(values.get("steps_taken", round))

    # --- a round's vectors --------------------------------------------------------------------

    def location(self) -> dict[str, Any]:
        """As the leader: the fields of a round's announcement that name the version which others can read."""
        fields = {"model": list(self._posted if self.is_separate else self.version)}
        return fields | ({} if (round := self._ended_in()) is None else {ENDED_IN: round})

    def _ended_in(self) -> int | None:
        """The round of the sync point whose state serves as the question, so that no second copy is posted."""
        if self._ended is None or not self.is_large or self.is_separate:
            return None
        return self._ended[1] if self._ended[0] == self.version else None

    def trim(self) -> None:
        """As the leader, once every live worker has answered this round: delete what they all have read."""
        if not self.is_large:
            return
        boards = ["round_start", "round_end", f"round_end.{MOMENTS}"]
        if self._ended is not None and self._ended[0] == self._posted:
            boards += [SHARED, f"{SHARED}.{MOMENTS}"] if self._standby in (1, "on_demand") else []
        for board in boards:
            self._rounds.clear(board)
        self._ended = None

    def forget_question(self) -> None:
        """As a member after its answer: free the vectors of `ask`."""
        self._request = None

    def ask(self, step: int, asked: Any, cohort: Collection[int]) -> Vectors:
        """As the leader: post the vectors of `ask` for the cohort; returns them for this worker's answer."""
        self._settle()
        self._cohort = cohort
        if self._found.asked is None:
            if self._ended_in() is None:
                self._post("round_start", step, {MODEL: self.model}, KEPT_ROUNDS["round_start"])
            return self.by_name()
        request = self._request = self.encoding.prepare_request(self.joined("ask", asked, self._found.asked), step)
        self._post("round_start", step, {ASKED: request}, KEPT_ROUNDS["round_start"])
        return self.split(request, self._found.asked)

    def read_asked(self, received: PeerMessage) -> Vectors:
        """As a member of the cohort: read the vectors that the leader has posted. Raises one of `FETCH_ERRORS`."""
        if self._found.asked is None:
            self.read(received)
            return self.by_name()
        vectors, _ = self._fetch(received, received.kind, received.round, [ASKED])
        self._predicted.add(received_bytes=self._bytes[ASKED])
        self._request = vectors[ASKED]
        return self.split(self._request, self._found.asked)

    @property
    def question(self) -> np.ndarray:
        """The vectors sent to the cohort in the newest round, concatenated and unmodified by the algorithm."""
        return self.model if self._request is None else self._request

    def asked_vectors(self) -> Vectors:
        """`question`, split by name; must not be modified."""
        sizes = self._found.asked or self._found.given
        return names.split(self.question, sizes, sizes)

    def is_standby(self, step: int) -> bool:
        """Whether this worker reads the shared vectors of a round only because it may lead."""
        return self._may_lead and self._standby != "on_demand" and (self.is_separate or step % self._standby == 0)

    def read(self, received: PeerMessage) -> None:
        """Read and adopt the shared vectors of an announcement. Raises one of `FETCH_ERRORS`."""
        version = version_of(received)
        is_start = received.kind == "round_start"
        if not is_start:
            self.receipts.settle(received.fields)
        if self._holds(received) and (is_start or self.is_separate):
            return
        if is_start and not self.is_separate:
            steps = read_count(received.fields, "steps")
            if ENDED_IN in received.fields:
                wanted = [name for name in (MODEL, EMA) if name in self._bytes]
                vectors, _ = self._fetch(received, "round_end", read_count(received.fields, ENDED_IN), wanted)
            else:
                vectors, _ = self._fetch(received, received.kind, received.round, [MODEL])
            self._predicted.add(received_bytes=sum(self._bytes[name] for name in vectors))
            self.adopt(vectors[MODEL], version, steps)
        elif is_start:
            self._read_state(received, SHARED, version[1])
        else:
            self._read_state(received, received.kind, received.round)
        self.receipts.adopt(received.fields, version[1])

    def _holds(self, received: PeerMessage) -> bool:
        """Whether this worker has the shared vectors that an announcement names."""
        return version_of(received) == self.version

    def _settle(self) -> None:
        """As the leader: tell the algorithm if this worker's own answer is not in the shared vectors."""
        self.receipts.settle(self.receipts.fields())

    def _fetch(
        self, received: PeerMessage, board: str, round: int, wanted: Collection[str]
    ) -> tuple[Vectors, dict[str, float]]:
        vectors, extras = self._rounds.look_up(received, board, round, wanted)
        if (name := self._question_name) in vectors and KEY in extras:
            source = name, vectors[name].size, received.sender, received.incarnation, extras
            fetch = functools.partial(self._references.fetch, *source)
            try:
                self.encoding.decode_question(Encoded(vectors[name], extras), extras[KEY], self.model, fetch)
            except ValueError as error:
                raise MessageError("malformed", f"the model of worker {received.sender}: {error}") from None
        return vectors, extras

    def _post(self, board: str, step: int, vectors: Vectors, kept: int, extras: dict[str, float] | None = None) -> None:
        if (name := self._question_name) in vectors and self.encoding.reference is not None:
            sent, scalars = self.encoding.encode_question(vectors[name])
            vectors = vectors | {name: sent}
            extras = (extras or {}) | scalars | self._references.publish(name, self.encoding.reference)
        readers = max(1, sum(self._reads(worker, board, step) for worker in self._rounds.roster.members()))
        self._rounds.post(board, step, vectors, kept, extras, readers)
        self._predicted.add(sent_bytes=readers * sum(self._bytes[name] for name in vectors))

    def _is_held_by_all(self) -> bool:
        """As the leader: whether every member holds the shared vectors, as at the start and after a sync point."""
        return self.version == (self._ended[0] if self._ended else (0, 0))

    def _reads(self, worker: int, board: str, step: int) -> bool:
        """As the leader: whether a member will read this post; see `Member.follow` and `read`."""
        may_lead = self._rounds.leadership.may_lead(worker)
        if board.startswith("round_end"):
            return may_lead or board == "round_end"
        is_standby = may_lead and self._standby != "on_demand"
        is_held = self._is_held_by_all()
        if board != "round_start":
            return is_standby and not is_held
        if self.is_separate:
            return worker in self._cohort
        return not is_held and (worker in self._cohort or (is_standby and step % int(self._standby) == 0))

    # --- with the EMA and the counters --------------------------------------------------------

    def end(self, step: int) -> dict[str, Any]:
        """As the leader at a sync point: post the state after a round; returns the fields that identify it."""
        self._settle()
        self.hold()
        self._post_state("round_end", step, KEPT_ROUNDS["round_end"])
        self._ended = self.version, step
        self._post_for_successors()
        return {"model": list(self.version), "steps": self.steps}

    def end_round(self, step: int) -> None:
        """As the leader after a round: post a state for the workers that may lead, if one is due."""
        if step % (1 if self._standby == "on_demand" else self._standby) == 0:
            self._post_for_successors()

    def _post_for_successors(self) -> None:
        if self.is_separate and self.version != self._posted:
            # The state before this one stays for slow workers.
            self._post_state(SHARED, self.version[1], self.version[1] - self._posted[1] + 1)
            self._posted = self.version

    def _post_state(self, board: str, step: int, kept: int) -> None:
        vectors, counts = self._learner.state(self._state_names)
        state = {MODEL: self.model}
        if self._average_names:
            state[EMA] = names.concatenate({name: vectors[name] for name in self._average_names})
        self._post(board, step, state, kept, {name: float(count) for name, count in counts.items()})
        if self._moment_names:
            moments = names.concatenate({name: vectors[name] for name in self._moment_names})
            self._post(f"{board}.{MOMENTS}", step, {MOMENTS: moments}, kept)

    def _read_state(self, received: PeerMessage, board: str, round: int) -> None:
        """The inverse of `_post_state`. Raises one of `FETCH_ERRORS`."""
        version = version_of(received)
        steps = read_count(received.fields, "steps")
        wanted = [name for name in (MODEL, EMA) if name in self._bytes]
        vectors, extras = self._fetch(received, board, round, wanted)
        counts = read_counters(
            extras, self._learner.state(self._state_names)[1], f"the model of worker {received.sender}"
        )
        if self._moment_names and self._may_lead:
            vectors |= self._fetch(received, f"{board}.{MOMENTS}", round, [MOMENTS])[0]
        self._predicted.add(received_bytes=sum(self._bytes[name] for name in vectors))
        self._rounds.recycle([self.model])
        self.model = vectors[MODEL]
        self.version = version
        self.steps = steps
        loaded = Vectors()
        sizes = self._learner.sizes
        if EMA in vectors:
            loaded |= names.split(vectors[EMA], sizes, self._average_names)
        if MOMENTS in vectors:
            loaded |= names.split(vectors[MOMENTS], sizes, self._moment_names)
        self._learner.load(loaded, counts)

    # --- a successor --------------------------------------------------------------------------

    def take_over(self, newest: PeerMessage | None, step: int, term: int, patience_s: float) -> int:
        """Before this worker leads: get the newest shared vectors; returns how many rounds of training are lost.

        Args:
            newest: the newest announcement of a former leader's round.
            step, term: the round and the term in which this worker begins to lead.
            patience_s: the timeout for requesting the vectors from other workers.
        """
        lost = 0 if newest is None or version_of(newest) <= self.version else self._get(newest, patience_s)
        if self.is_separate and step > 1:
            # If this leader dies, the others continue from its initial state.
            self.version = term, step - 1
            self.hold()
            self._post_for_successors()
        return lost

    def _get(self, newest: PeerMessage, timeout_s: float) -> int:
        version = version_of(newest)
        try:
            # The leader's node may have outlived it.
            self.read(newest)
            return 0
        except FETCH_ERRORS as error:
            if self.is_separate:
                self._log(f"{error}")
                return version[1] - self.version[1]
            self._log(f"{error}; asking the workers that trained in round {newest.round}")
        members = [worker for worker in newest.fields["cohort"] if worker != newest.sender]
        model = self._recovery.ask(members, str(newest.fields.get("digest")), timeout_s)
        if model is None:
            return newest.round - 1 - self.version[1]
        self._predicted.add(received_bytes=self._given_bytes)
        self.adopt(self.encoding.begin(model, {}), version, read_count(newest.fields, "steps"))
        self.receipts.adopt(newest.fields, version[1])
        return 0

    def digest(self) -> str:
        """The digest by which a successor verifies the model."""
        return digest_of(self.model)

    def is_requested(self) -> bool:
        """Whether a worker that begins to lead waits for this worker's model."""
        return bool(self._recovery.requesters())

    def give(self) -> int:
        """Send this worker's model to the workers that wait for it; returns their number."""
        count = self._recovery.give(self.model)
        self._predicted.add(sent_bytes=count * self._given_bytes)
        return count
