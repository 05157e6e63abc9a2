"""How the vectors of rounds pass their codec, for a real worker and for the arena. No I/O.

| vector | with a lossy codec, the difference from | its error |
| --- | --- | --- |
| an answer | the question | is added to the member's next answer |
| the shared vectors | the leader's reference | is added to the next shared vectors |
| the vectors of `ask` | the leader's reference | cancels: the leader adds the answers to its exact question |

See `peers.codecs.differences`. A lost leader takes only the error of one difference with it. MD-GAN's images and
feedback belong to one round, and have neither reference nor error feedback.

With `raw`, a 16-bit model's answers take 16 bits as they are. If all answers of a round did, the leader rounds the next
question as the members' tensors would.
"""

from collections.abc import Callable, Mapping

import numpy as np

from degan.core.runtime.rehearsal import Rehearsal, Sizes
from degan.core.runtime.rounds.layout import MODEL, answer_codec, question_codec
from degan.settings.schema.experiment import Experiment
from degan.settings.schema.modes import as_round_settings
from degan.settings.schema.modes.multi_discriminator import MultiDiscriminator
from degan.training.learner.protocol import Learner, Vectors
from degan.training.optim import names
from degan.utils.integer_vectors import holds_integers
from peers.codecs.base import Codec
from peers.codecs.compact import Compact
from peers.codecs.differences import REFERENCE_ROUNDS, Content, Differences, Encoded, Reference
from peers.vectors.divergence import FAR_PARAMETERS
from peers.vectors.reduce import norm

# The names in a checkpoint.
REFERENCE, SHARED_ERROR, ANSWER_ERROR = "codec.reference", "codec.shared_error", "codec.answer_error"


class RoundEncoding:
    """One worker's references and residuals.

    Attributes:
        reference: that of the newest question which this worker has made or read; None if the codec needs none.
    """

    def __init__(self, settings: Experiment, learner: Learner, found: Rehearsal):
        self._found, self._asked = found, found.asked or found.given
        self._codec = question_codec(settings, learner, found)
        self._compact = self._codec if isinstance(self._codec, Compact) and self._codec.is_narrow else None
        self._model_size = sum(size for size, _ in learner.dtypes)
        self._questions = _differences(self._codec, _spans(settings, learner, self._asked))
        if self._questions is not None and not self._questions.has_feedback:
            self._questions = None
        self._answers = _differences(answer_codec(settings, learner, found), _spans(settings, learner, found.answer))
        self.reference: Reference | None = None
        self._errors: Vectors = {}
        self._has_exploded = False
        # Whether 16 bits have held each answer of the newest round; None before its first answer.
        self._were_narrow: bool | None = None

    @property
    def sends_differences(self) -> bool:
        return self._questions is not None or (self._answers is not None and self._answers.has_feedback)

    # --- questions, on the leader -------------------------------------------------------------

    def begin(self, shared: np.ndarray, saved: Mapping[str, np.ndarray]) -> np.ndarray:
        """Continue from shared vectors that were not merged or decoded here; returns them as a reader would get them.

        Args:
            saved: arrays that may include the result of `state`.
        """
        self._errors = {name: saved[name].copy() for name in (SHARED_ERROR, ANSWER_ERROR) if name in saved}
        if self._questions is None:
            return shared
        self.reference = Reference.of(saved[REFERENCE]) if REFERENCE in saved else None
        if self._found.asked is not None:
            return shared
        self.reference = self.reference or Reference.of(shared)
        return self.as_read(shared)

    def round_shared(self, merged: np.ndarray, previous: np.ndarray, step: int) -> np.ndarray:
        """The result of round `step` as its readers will get it."""
        if self._found.asked is not None:
            return merged
        if self._questions is None:
            return self._narrowed(merged)
        if self.reference is None or step % REFERENCE_ROUNDS == 0:
            self.reference = Reference.of(previous)
        encoded = self._questions.encode(merged, self.reference.values, self._error(SHARED_ERROR, merged))
        return self._questions.decoded(encoded, self.reference.values)

    def prepare_request(self, request: np.ndarray, step: int) -> np.ndarray:
        """The vectors of `ask` as the leader keeps them."""
        if self._questions is not None and (self.reference is None or step % REFERENCE_ROUNDS == 0):
            self.reference = Reference.of(request)
        return self._narrowed(request)

    def _narrowed(self, question: np.ndarray) -> np.ndarray:
        were_narrow, self._were_narrow = self._were_narrow, None
        if self._compact is None or not were_narrow or self._asked != {MODEL: self._model_size}:
            return question
        return self._compact.rounded(question)

    def encode_question(self, question: np.ndarray) -> Encoded:
        """What to post; a reader needs `reference` too."""
        if self._questions is None or self.reference is None:
            return Encoded(question, {})
        return self._questions.encode(question, self.reference.values)

    def as_read(self, question: np.ndarray) -> np.ndarray:
        """The question as a member decodes it; a new array."""
        if self._questions is None or self.reference is None:
            return Differences(self._codec, ()).decoded(Encoded(question, {}), None)
        return self._questions.decoded(self.encode_question(question), self.reference.values)

    # --- questions, on a member ---------------------------------------------------------------

    def decode_question(
        self, received: Encoded, key: float, shared: np.ndarray, fetch: Callable[[], Reference]
    ) -> np.ndarray:
        """Decode a question in place. Raises ValueError for invalid scalars, and what `fetch` raises.

        Args:
            key: names the question's reference.
            shared: this worker's shared vectors, from which the leader may have made it.
        """
        if self._questions is None:
            return received.sent
        reference = self.reference
        if reference is None or reference.key != key:
            reference = Reference.of(_aligned(shared, self._found.given, self._asked))
        if reference.key != key:
            reference = fetch()
        question = self._questions.decode(received.sent, received.extras, reference.values)
        self.reference = reference
        return question

    # --- answers ------------------------------------------------------------------------------

    def encode_answer(self, answer: np.ndarray, question: np.ndarray) -> Encoded:
        """On a member: what to send."""
        if self._answers is None:
            return Encoded(answer, {})
        if not self._answers.has_feedback:
            return self._answers.encode(answer, None)
        reference = _aligned(question, self._asked, self._found.answer)
        self._has_exploded = norm(answer) > FAR_PARAMETERS * norm(question)
        return self._answers.encode(answer, reference, self._error(ANSWER_ERROR, answer))

    def note_left_out(self) -> None:
        """On a member. The rounding error of an answer that has exploded would ruin the next ones."""
        if self._has_exploded:
            self._errors.pop(ANSWER_ERROR, None)

    def decode_answer(self, received: Encoded, question: np.ndarray) -> np.ndarray:
        """On the leader: decode a member's answer in place. Raises ValueError: its scalars are invalid."""
        if self._answers is None:
            return received.sent
        reference = _aligned(question, self._asked, self._found.answer) if self._answers.has_feedback else None
        return self._answers.decode(received.sent, received.extras, reference)

    def note_answer(self, answer: np.ndarray) -> None:
        """On the leader: note a decoded answer, its own too. A site with more precise tensors needs an exact mean."""
        if self._compact is not None and self._were_narrow is not False:
            self._were_narrow = self._found.answer == {MODEL: self._model_size} and self._compact.holds(answer)

    # --- checkpoints --------------------------------------------------------------------------

    def _error(self, name: str, like: np.ndarray) -> np.ndarray:
        if name not in self._errors:
            self._errors[name] = np.zeros_like(like)
        return self._errors[name]

    def state(self) -> Vectors:
        """The vectors for a checkpoint; none with an exact codec."""
        return self._errors | ({} if self.reference is None else {REFERENCE: self.reference.values})


def _differences(codec: Codec, spans: list[tuple[int, Content]]) -> Differences | None:
    return None if codec.is_exact else Differences(codec, spans)


def _spans(settings: Experiment, learner: Learner, sizes: Sizes) -> list[tuple[int, Content]]:
    """What the concatenated vectors hold; a vector with the size of the model or of its network is split like it."""
    mode = as_round_settings(settings.mode)
    model = names.model_vectors(learner.sizes, has_moments=mode.optimiser_state == "average")
    spans = []
    for name, size in sizes.items():
        candidates = model, *(names.network_vectors(learner.sizes, name, has_moments) for has_moments in (True, False))
        parts = next((one for one in candidates if names.size_of(learner.sizes, one) == size), None)
        if holds_integers(name):
            spans.append((size, Content.INTEGERS))
        elif parts is not None:
            spans += [
                (learner.sizes[part], Content.PLAIN if names.is_moment(part) else Content.FLOATS) for part in parts
            ]
        else:
            spans.append((size, Content.PLAIN if isinstance(mode, MultiDiscriminator) else Content.FLOATS))
    return spans


def _aligned(values: np.ndarray, sizes: Sizes, wanted: Sizes) -> np.ndarray:
    """Lay concatenated vectors out as `wanted`: each is the vector with its name and size, else its size, else zero."""
    vectors = names.split(values, sizes, sizes)
    sources = [
        name if sizes.get(name) == size else next((other for other in sizes if sizes[other] == size), None)
        for name, size in wanted.items()
    ]
    if sources == list(sizes):
        return values
    pairs = zip(sources, wanted.values(), strict=True)
    return np.concatenate([np.zeros(size, np.float32) if name is None else vectors[name] for name, size in pairs])
