"""`python -m degan.export RUN --out FILE`: a trained generator, classifier or custom model, for other programs.

| FILE ends with | what | needs |
| --- | --- | --- |
| `.onnx` | ONNX, for any number of samples at once | `pip install 'degan[export]'` |
| `.pt` | TorchScript | Python before 3.14: later ones have no support by PyTorch, and ONNX does it |
| `.safetensors` | the tensors alone, by their names in the network | - |

The file is read again, and its answers are compared with those of the network. Only then it has its name.
Its metadata has `class_names` and `sample_shape` as JSON, and `scaling`, the rule by which the data's values were read.
"""

from __future__ import annotations

import argparse
import json
from collections.abc import Sequence
from pathlib import Path

from degan import user_code
from degan.errors import UsageError
from degan.settings.schema.models import OwnTask
from degan.storage.runs import model_names, named_classes
from degan.storage.runs.folder import DATA
from degan.storage.runs.lines import read_object
from degan.utils import console

KINDS = (".onnx", ".pt", ".safetensors")
# The answers to so many random inputs are compared.
TRIED = 5
SEED = 1


def main(argv: list[str]) -> int:
    """Export; returns 0, or 2 with one line when the user has to fix something."""
    return console.run("degan.export", lambda: _export(_parser().parse_args(argv)))


def _parser() -> console.Parser:
    parser = console.Parser(prog="python -m degan.export", description="Export a trained network for other programs.")
    parser.add_argument("run", metavar="RUN", type=Path, help="a run folder")
    user_code.add_option(parser)
    parser.add_argument(
        "--out", metavar="FILE", type=Path, required=True, help=f"its ending chooses: {', '.join(KINDS)}"
    )
    parser.add_argument(
        "--worker", type=int, metavar="N", help="export this worker's network (default: the first that has one)"
    )
    model_names.add_option(parser)
    return parser


def _export(words: argparse.Namespace) -> int:
    if words.out.suffix not in KINDS:
        raise UsageError(f"--out {words.out}: expected a file that ends with {', '.join(KINDS)}")
    # Torch takes seconds to load; a mistyped ending is reported before that.
    import torch

    from degan.models.custom import trial_samples
    from degan.models.endings import remove_corrections
    from degan.storage.artifacts import formats
    from degan.storage.artifacts.as_called import as_called
    from degan.storage.artifacts.saved import Saved

    saved = Saved.load(words.run, words.worker, words.model)
    metadata = _metadata(words.run / f"w{saved.worker}", saved.class_names, saved.sample_shape)
    if isinstance(saved.settings.classifier, OwnTask) or not saved.sample_shape:
        told = f"worker {saved.worker} after step {saved.step} in {words.out}"
        if words.out.suffix == ".safetensors":
            formats.write_tensors(saved.network, words.out, metadata)
            print(told)
        else:
            called = as_called(saved)
            difference = formats.write(called, called.inputs, words.out, is_relative=True, metadata=metadata)
            print(f"{told}, with the inputs {', '.join(called.inputs)}; its outputs match to within {difference:.1g}")
        return 0

    random = torch.Generator().manual_seed(SEED)
    inputs: dict[str, torch.Tensor] = {}
    if saved.settings.model is None:
        inputs["samples"] = trial_samples(saved.network, TRIED, saved.sample_shape, random)
    else:
        inputs["latents"] = torch.randn(TRIED, saved.latent, generator=random)
    if saved.settings.conditional:
        inputs["labels"] = torch.arange(TRIED) % saved.classes

    difference = formats.write(remove_corrections(saved.network), inputs, words.out, metadata=metadata)
    print(f"worker {saved.worker} after step {saved.step} in {words.out}; its outputs match to within {difference:.1g}")
    return 0


def _metadata(home: Path, class_names: Sequence[str], sample_shape: tuple[int, ...]) -> dict[str, str]:
    """What the recipient of the file must know to use it, as far as the run records it."""
    metadata = named_classes.as_metadata(class_names)
    if sample_shape:
        metadata["sample_shape"] = json.dumps(sample_shape)
        if scaling := read_object(home / DATA).get("values"):
            metadata["scaling"] = str(scaling)
    return metadata
