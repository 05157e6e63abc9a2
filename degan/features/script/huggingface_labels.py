"""The class names and the vocabulary of a Hugging Face model, on which the sites must agree."""

import os
from collections.abc import Iterable
from typing import Any

import torch

from degan.features.script import environment, site
from degan.features.script.ranks import Ranks
from degan.features.script.tensors import local_names, networks_of, tensors_of


def labels_of(model: Any, sources: Iterable[Any]) -> dict[str, Any] | None:
    """The `labels` for `degan.rounds`. A set is left out if `keep_local` names the layer with a row for each name.

    Args:
        sources: tokenizers, or objects that hold one, such as processors and collators; the first one counts.
    """
    if environment.WORKER_PID not in os.environ:
        return None
    local = _local_tensors(model)
    labels: dict[str, Any] = {}

    classes = getattr(getattr(model, "config", None), "id2label", None) or {}
    are_named = any(name != f"LABEL_{index}" for index, name in classes.items())
    if are_named and not any(one.shape[:1] == (len(classes),) for one in local):
        labels["id2label"] = {int(index): str(name) for index, name in classes.items()}

    tokenizers = (one for source in sources for one in _holders(source) if hasattr(one, "get_vocab"))
    vocabulary = next((one.get_vocab() for one in tokenizers), None)
    if vocabulary and not any(len(one) >= len(vocabulary) for one in _embeddings(model, local)):
        labels["vocabulary"] = vocabulary
    return labels or None


def _holders(source: Any) -> tuple[Any, ...]:
    # The Trainer wraps a collator to remove unused columns.
    inner = getattr(source, "data_collator", source)
    return inner, getattr(inner, "tokenizer", None)


def _local_tensors(model: Any) -> list[torch.Tensor]:
    worker = site.current()
    patterns = Ranks().tell(None if worker is None else worker.settings.keep_local) or ()
    networks = networks_of(model)
    tensors = tensors_of(networks)
    return [tensors[name] for name in local_names(networks, patterns, is_strict=False)]


def _embeddings(model: Any, among: list[torch.Tensor]) -> list[torch.Tensor]:
    weights = {id(one.weight) for one in model.modules() if isinstance(one, torch.nn.Embedding)}
    return [one for one in among if id(one) in weights]
