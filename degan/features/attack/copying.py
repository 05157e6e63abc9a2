"""Copying: whether a GAN's samples are nearer to the data that it was trained on than to held-out data.

Distances are in pixel space. A real sample with a generated one close by looks like a member. `copied` is the fraction
of the generated samples whose nearest real sample is a member; chance is 0.5. A generator with few different samples
has few distinct nearest neighbours, so the interval of `copied` is found by resampling the real samples.

Source: Chen et al., "GAN-Leaks", CCS 2020, the attack without the discriminator.
"""

from collections.abc import Iterator

import numpy as np
import torch

from degan.features.attack.evidence import Evidence, ObservedVector
from degan.features.attack.measures import BOOTSTRAP_DRAWS, membership
from degan.models.evaluating import evaluating
from degan.models.input_forms import latent_of
from degan.settings.schema.experiment import Experiment
from degan.storage.runs.findings import AttackFinding
from degan.utils.seeds import spawn_seed

COUNT, _BATCH = 1000, 250


def refusal(settings: Experiment) -> str:
    """Why this attack does not apply to a run; "" if it does."""
    return "" if settings.classifier is None else "a classifier generates nothing"


def attack(evidence: Evidence) -> Iterator[AttackFinding]:
    """Report the AUC of the distance to the nearest generated sample, and the fraction of copies."""
    random = evidence.random("copying")
    round = evidence.rounds[-1]
    trials, copied, bootstrap = [], [], []
    for sender, vectors in evidence.seen(round).items():
        fakes = generated(evidence, vectors[random.integers(len(vectors))])
        members, held_out = (
            torch.cdist(part.take(indices).flatten(1), fakes).nan_to_num(nan=torch.inf)
            for part, indices in evidence.samples(sender)
        )
        trials.append(evidence.trial(sender, -torch.cat([members, held_out]).amin(dim=1).numpy()[None]))
        copied.append(fraction_nearer(members, held_out))
        draws = torch.from_numpy(random.integers(len(members), size=(BOOTSTRAP_DRAWS, 2, len(members))))
        bootstrap.append([fraction_nearer(members[one], held_out[other]) for one, other in draws])
    yield from membership(trials, "copying", "", evidence.step_of(round), random)
    low, high = np.quantile(np.mean(bootstrap, axis=0), [0.025, 0.975])
    yield AttackFinding(
        "copying", "", "copied", float(np.mean(copied)), 0.5, float(low), float(high), evidence.step_of(round)
    )


def fraction_nearer(members: torch.Tensor, held_out: torch.Tensor) -> float:
    """The fraction of generated samples that are nearer to a member than to any held-out sample; ties count half.

    Args:
        members, held_out: distances, float32 (real samples, generated samples).
    """
    one, other = members.amin(dim=0), held_out.amin(dim=0)
    return float((one < other).float().mean() + (one == other).float().mean() / 2)


@torch.no_grad()
def generated(evidence: Evidence, seen: ObservedVector) -> torch.Tensor:
    """Sample from the generator with the observed weights, float32 (COUNT, values of a sample)."""
    learner = evidence.loaded(seen)
    random = torch.Generator().manual_seed(spawn_seed(evidence.seed, "copying"))
    latents = torch.randn(
        COUNT, latent_of(learner.modules["generator"], evidence.settings.gan.latent), generator=random
    )
    with evaluating(learner.modules["generator"]) as network:
        return torch.cat([network(batch) for batch in latents.split(_BATCH)]).flatten(1)
