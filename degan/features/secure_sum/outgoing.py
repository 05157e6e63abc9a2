"""What a worker sends with a secure sum, and what it must not."""

from dataclasses import replace

from degan.outgoing.kinds import BY_NAME, always, describe_buffers, may_sum
from degan.outgoing.policy import MessageKind, OutgoingPolicy, Terms, WithNoise
from degan.settings.schema.experiment import Experiment
from degan.settings.schema.models import Pretrained
from degan.settings.schema.modes.federated import Federated

# The only kinds that a run with a secure sum may send. Any model in them is the shared model.
WITH_SECURE_SUM = frozenset(
    {"masked", "card", "seed", "masked_sums", "model", "asked", "final", "samples", "range", "digest", "report"}
    | {"progress", "hello", "lease", "round_start", "goodbye", "notice", "connection", "initial", "decline"}
    | {"initial_model"}
)


def _describe_masked(settings: Experiment, terms: Terms) -> list[str]:
    trained = " and ".join([terms.update, *describe_buffers(settings)])
    return [f"masked, so that only their sum over the sites can be read: {trained}"]


def _describe_masked_sums(settings: Experiment, terms: Terms) -> list[str]:
    if isinstance(settings.classifier, Pretrained):
        what = "how many images of each class it has, and sums of their pretrained features"
    else:
        what = "if the model has a degan.Standardise layer, the count, the sum and the sum of squares of each input"
    return [f"once, masked, so that only the total of all sites can be read: {what}; and that total"]


class SecureSumPolicy(OutgoingPolicy):
    kinds = (
        MessageKind(
            ("masked",),
            "answers to a leader, masked so that only their sum can be read",
            "a secure sum",
            always,
            WithNoise.NOISED,
            details=_describe_masked,
        ),
        MessageKind(
            ("card",), "its public keys and its weight in the mean, signed", "a secure sum", always, WithNoise.PUBLIC
        ),
        MessageKind(
            ("seed", "attempt"),
            "the seed that opens a complete sum; as a leader, who is in a sum",
            "a secure sum",
            always,
            WithNoise.PUBLIC,
        ),
        MessageKind(
            ("masked_sums", "total"),
            "`sums`, masked so that only their total can be read",
            "the same, with a secure sum",
            may_sum,
            details=_describe_masked_sums,
        ),
        replace(BY_NAME["decline"], is_sent=always),
        replace(BY_NAME["progress"], is_sent=always),
    )

    def allows(self, settings: Experiment, kind: MessageKind) -> bool:
        weighs_by_size = isinstance(settings.mode, Federated) and settings.mode.weighting == "size"
        return kind.name in WITH_SECURE_SUM and (kind.name != "samples" or weighs_by_size)

    def adjust(self, settings: Experiment, terms: Terms) -> Terms:
        # An optimiser's counter depends only on this site's training.
        return terms._replace(has_step_counts=False)
