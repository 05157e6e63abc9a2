"""`degan export RUN --out FILE`: a trained generator, classifier or custom model, for other programs.

| FILE ends with | what | needs |
| --- | --- | --- |
| `.onnx` | ONNX, with a dynamic batch size | `pip install onnx onnxscript onnxruntime` |
| `.pt2` | a program of `torch.export`, with a dynamic batch size | - |
| `.safetensors` | the tensors alone, by their names in the network | - |

The file is reloaded, and gets its final name only if its outputs match the network's.
Its metadata describes it (`degan.storage.artifacts.description`), and `FILE.md` next to it is its model card.
"""

import argparse
from collections.abc import Callable
from pathlib import Path

from degan import user_code
from degan.errors import SEE_UPGRADING, UsageError
from degan.storage.runs import model_names
from degan.utils import console
from degan.utils.atomic import write_atomically

KINDS = (".onnx", ".pt2", ".safetensors")


def _parser() -> console.Parser:
    parser = console.Parser(prog="degan export", description="Export a trained network for other programs.")
    parser.add_argument("run", metavar="RUN", type=Path, help="a run folder, or an export to convert")
    user_code.add_option(parser)
    parser.add_argument(
        "--out", metavar="FILE", type=Path, required=True, help=f"its ending chooses: {', '.join(KINDS)}"
    )
    parser.add_argument(
        "--worker", type=int, metavar="N", help="export this worker's network (default: the first that has one)"
    )
    model_names.add_option(parser, has_step=True)
    parser.add_argument("--network", metavar="NAME", help="of a script's networks, export only this one, such as ema")
    parser.add_argument("--no-card", action="store_true", help="write no FILE.md, and so read no test data for it")
    return parser


@console.command("degan export")
def main(argv: list[str]) -> int:
    arguments = _parser().parse_args(argv)
    if arguments.out.suffix == ".pt":
        raise UsageError(
            f"--out {arguments.out}: degan writes no TorchScript; use --out {arguments.out.with_suffix('.pt2')}, and "
            f"load that with torch.export.load(FILE).module(); {SEE_UPGRADING}"
        )
    if arguments.out.suffix not in KINDS:
        raise UsageError(f"--out {arguments.out}: expected a file that ends with {', '.join(KINDS)}")
    # Torch takes seconds to load; a mistyped suffix is reported before that.
    from degan.cli import model_card
    from degan.datasets import dataset
    from degan.features.script.script_model import ScriptModel, is_from_script
    from degan.trained.exporting import export
    from degan.trained.saved import Saved

    if is_from_script(arguments.run):
        model = ScriptModel.load(arguments.run, arguments.worker, arguments.model, arguments.step)
        if arguments.network is not None:
            model = model.only(arguments.network)
        model.export(arguments.out)
        lacks = f"; it lacks {model.lacks}, so load it by degan.load(FILE, model)" if model.lacks else ""
        print(f"worker {model.origin.worker} after step {model.origin.step} in {arguments.out}{lacks}")
        _write_card(
            arguments, lambda: model_card.render_for_script(model.origin, arguments.run), arguments.run.is_dir()
        )
        return 0

    if arguments.network is not None:
        raise UsageError("--network chooses among the networks of a script's run; leave it out")
    saved = Saved.load(arguments.run, arguments.worker, arguments.model, arguments.step)
    description, difference = export(dataset, saved, arguments.out)
    message = f"{saved.label} in {arguments.out}"
    if description.kind == "model" and difference is not None:
        message += f", with the inputs {', '.join(one.name for one in description.inputs)}"
    print(message if difference is None else f"{message}; its outputs match to within {difference:.1g}")
    _write_card(arguments, lambda: model_card.text(saved, description, arguments.run, arguments.out.name))
    return 0


def _write_card(arguments: argparse.Namespace, text: Callable[[], str], is_known: bool = True) -> None:
    card = arguments.out.with_name(f"{arguments.out.name}.md")
    # The card of an earlier export would be mistaken for this one's.
    card.unlink(missing_ok=True)
    if is_known and not arguments.no_card:
        write_atomically(card, text())
        print(f"its card is {card}")
