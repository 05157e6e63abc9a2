"""What a worker sends with `mode.noise` or `privacy.epsilon`: only what `MessageKind.with_noise` admits."""

from dataclasses import replace

from degan.outgoing.kinds import BY_NAME, always, combine
from degan.outgoing.policy import MessageKind, OutgoingPolicy, Terms, WithNoise
from degan.settings.schema.experiment import Experiment


class NoisePolicy(OutgoingPolicy):
    kinds = (replace(BY_NAME["progress"], is_sent=always),)

    def allows(self, settings: Experiment, kind: MessageKind) -> bool:
        return kind.with_noise is not WithNoise.WITHHELD

    def adjust(self, settings: Experiment, terms: Terms) -> Terms:
        if not settings.has_epsilon:
            return terms._replace(noised=", with noise")
        generator_sums = "class counts, means and covariances of coarse pixels, and means of pretrained features"
        sums = generator_sums if settings.classifier is None else "a count, pretrained features, and gradients"
        network = "generator" if settings.classifier is None else "classifier"
        return terms._replace(
            networks=f"the {network}, computed from noised sums alone",
            update=f"sums over its images, clipped for each unit of epsilon and noised ({sums})",
            # The time from the start of the process to its first lease grows with the number of images.
            has_start_time=False,
        )


def describe_unnoised(settings: Experiment) -> list[str]:
    """Describe the data-dependent content that a run with noise sends without noise. Only plain training has any."""
    outgoing = combine(settings, [NoisePolicy()])
    exact = [kind for kind in outgoing.kinds if kind.with_noise is WithNoise.EXACT]
    return [phrase for kind in exact for phrase in outgoing.phrases(kind)]
