"""`degan.rounds` for a Trainer, which owns the loop: a callback each for Lightning and Hugging Face.

A round is an epoch, some optimiser steps, or some seconds. The weights are exchanged at its end, and the run decides
when the Trainer stops. degan imports neither library; a callback derives from the class of the one that is imported.
"""

import sys
from collections.abc import Sequence
from typing import Any

from degan.errors import UsageError
from degan.features.script.huggingface_hooks import HuggingFaceHooks
from degan.features.script.lightning_hooks import LightningHooks
from degan.features.script.passes import Declared, Passes

# As the extra `lightning` of setup.cfg.
OLDEST_LIGHTNING = 2


def lightning_callback(
    *,
    samples: int | None = None,
    steps: int | None = None,
    seconds: float | None = None,
    rounds: int | None = None,
    work: int = 1,
    keep: Sequence[Any] = (),
    ema: Any = None,
    trained: Any = None,
    labels: Any = None,
    carry: Any = None,
    weight_copies: Any = None,
) -> Any:
    """A callback that makes each epoch of a Lightning `Trainer` a round.

    Args:
        samples: the weight of this site; by default the length of the training dataset.
        steps: the optimiser steps of a round, instead of an epoch; with manual optimisation, its batches.
        seconds, rounds, work: passes by the clock, as for `degan.rounds`. The Trainer's own limit must not come first.
        keep: more objects with a `state_dict`; optimisers, schedulers, callbacks and the scaler are kept anyway.
        ema, trained, labels, weight_copies: as for `degan.rounds`. Lightning's own averaging callbacks need no `ema`.
        carry: as for `degan.rounds`; True stands for the Trainer's optimisers.

    Returns:
        A callback for `Trainer(callbacks=[...])`.

    Raises:
        UsageError: Lightning 2.0 or newer is not imported, `steps` is not a positive integer or is combined with
            `seconds`, or `rounds` is given without `seconds`.
    """
    loaded = [sys.modules[name] for name in ("lightning.pytorch", "pytorch_lightning") if name in sys.modules]
    if not loaded:
        raise UsageError("degan.lightning_callback: Lightning is not imported; import it first")
    if int((version := max(one.__version__ for one in loaded)).partition(".")[0]) < OLDEST_LIGHTNING:
        raise UsageError(f"degan.lightning_callback: needs Lightning {OLDEST_LIGHTNING}.0 or newer, found {version}")
    bases = (LightningHooks, *(one.Callback for one in loaded))
    declared = Declared(ema, trained, labels, carry, seconds, work, rounds, weight_copies)
    return type("DeganCallback", bases, {})(Passes("degan.lightning_callback", samples, steps, keep, declared))


def huggingface_callback(
    *,
    samples: int | None = None,
    steps: int | None = None,
    seconds: float | None = None,
    rounds: int | None = None,
    work: int = 1,
    keep: Sequence[Any] = (),
    ema: Any = None,
    trained: Any = None,
    labels: Any = None,
    carry: Any = None,
    weight_copies: Any = None,
) -> Any:
    """A callback that makes each epoch of a Hugging Face `Trainer` a round.

    Args:
        samples: the weight of this site; by default the length of the training dataset.
        steps: the optimiser steps of a round, instead of an epoch.
        seconds, rounds, work: passes by the clock, as for `degan.rounds`. The Trainer's own limit must not come first.
        keep: more objects with a `state_dict` that a resume needs; the optimiser and the scheduler are kept anyway.
        ema, trained, weight_copies: as for `degan.rounds`.
        labels: as for `degan.rounds`; by default the model's `id2label` and the tokenizer's vocabulary.
        carry: as for `degan.rounds`; True stands for the Trainer's optimiser.

    Returns:
        A callback for `Trainer(callbacks=[...])`.

    Raises:
        UsageError: transformers is not imported, `steps` is not a positive integer or is combined with `seconds`, or
            `rounds` is given without `seconds`.
    """
    if "transformers" not in sys.modules:
        raise UsageError("degan.huggingface_callback: transformers is not imported; import it first")
    bases = (HuggingFaceHooks, sys.modules["transformers"].TrainerCallback)
    declared = Declared(ema, trained, labels, carry, seconds, work, rounds, weight_copies)
    return type("DeganCallback", bases, {})(Passes("degan.huggingface_callback", samples, steps, keep, declared))
