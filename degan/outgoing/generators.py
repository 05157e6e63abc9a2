"""Which runs send a generator that has seen a site's data; `degan.core.runtime.site_generator` guards them."""

from degan.settings.schema.data import SITE_DATASETS
from degan.settings.schema.experiment import Experiment
from degan.settings.schema.modes.one_shot import AtTheEnd

# A site's generator learns no class of fewer patients.
MIN_PATIENTS = 10


def sends_generator(settings: Experiment) -> bool:
    """Whether a generator without differential privacy, or its updates, go to workers that lack this one's data."""
    mode = settings.mode
    has_generator = settings.model is not None or (isinstance(mode, AtTheEnd) and mode.has_generators)
    trains = not settings.data.is_test_only and not settings.run.evaluate_only
    has_own_data = settings.data.name in SITE_DATASETS and not settings.splits_one_dataset
    has_readers = not mode.traits.trains_alone and (settings.max_workers > 1 or settings.security.study is not None)
    return has_generator and trains and has_own_data and has_readers and not settings.has_epsilon


def watches_generator(settings: Experiment) -> bool:
    """Whether copies end a worker's training: in a study, and in cellular, where it offers its own generator."""
    traits = settings.mode.traits
    is_guarded = traits.evolves or settings.security.study is not None
    return sends_generator(settings) and is_guarded and not traits.exchanges_at_end


def describe(settings: Experiment) -> list[str]:
    """What a site is told about its generator."""
    if not sends_generator(settings):
        return []
    small = "a class of fewer" if settings.conditional else "fewer"
    lines = [f"A generator can memorise its data, so it does not train on {small} than {MIN_PATIENTS} patients."]
    if settings.mode.traits.exchanges_at_end:
        lines.append("If a check finds copies of this site's images, the generator is withheld. It can miss some.")
    elif watches_generator(settings):
        lines.append("If a check during training finds copies of this site's images, the site stops. It can miss some.")
    return lines
