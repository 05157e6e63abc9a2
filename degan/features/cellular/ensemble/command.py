"""`degan ensemble RUN --size K --out DIR`: the best mixture of at most K generators of a cellular grid.

The result is a folder from which `degan generate DIR --mixture` draws. With `--lipizzaner` the command
imports the mixture of a Lipizzaner client unchanged.
"""

import argparse
from pathlib import Path

from degan import user_code
from degan.errors import UsageError, os_errors
from degan.utils import console


def _parser() -> console.Parser:
    parser = console.Parser(prog="degan ensemble", description="Find the best mixture of the generators of a grid.")
    parser.add_argument("run", metavar="RUN", type=Path, help="the run folder of a cellular run")
    user_code.add_option(parser)
    parser.add_argument(
        "--lipizzaner",
        action="store_true",
        help="import a Lipizzaner mixture; RUN is the folder with mixture.yml",
    )
    parser.add_argument("--size", type=int, default=5, metavar="K", help="maximum number of generators (default: 5)")
    parser.add_argument("--out", type=Path, required=True, metavar="DIR", help="a new folder for the mixture")
    parser.add_argument(
        "--samples", type=int, metavar="N", help="samples per generator (default: mode.mixture.samples)"
    )
    parser.add_argument(
        "--generations",
        type=int,
        default=500,
        metavar="N",
        help="optimisation steps for the mixture weights (default: 500)",
    )
    parser.add_argument("--seed", type=int, default=0, metavar="N", help="random seed (default: 0)")
    parser.add_argument("--inception", metavar="FILE", help="Inception-v3 weights, to use its features")
    parser.add_overrides()
    return parser


@console.command("degan ensemble")
def main(argv: list[str]) -> int:
    arguments = _parser().parse_args(argv)
    for name, minimum in (("size", 1), ("generations", 0), ("seed", 0), ("samples", 2)):
        value = getattr(arguments, name)
        if value is not None and not minimum <= value < 2**63:
            raise UsageError(f"--{name} {value}: expected {minimum} or more")
    if arguments.out.exists() and (not arguments.out.is_dir() or any(arguments.out.iterdir())):
        raise UsageError(f"--out {arguments.out}: it exists and is not empty; give a new folder")
    if arguments.lipizzaner:
        return _import_lipizzaner(arguments)
    # Torch takes seconds to load; a mistyped option is reported before that.
    from degan.features.cellular.ensemble.pool import GeneratorPool

    pool = GeneratorPool(arguments.run, arguments.set, arguments.inception, arguments.samples, arguments.seed)
    mixture = pool.mix(arguments.size, arguments.generations)
    with os_errors(f"cannot write {arguments.out}"):
        pool.write(arguments.out, mixture)
    cell, score = pool.best_cell()
    print(f"{len(mixture.weights)} of {len(pool.generators)} generators: distance {mixture.score:.4g}")
    for origin, weight in sorted(mixture.weights.items(), key=lambda item: -item[1]):
        print(f"  {weight:6.1%}  cell {origin[0]}, generation {origin[2]}")
    print(f"the best cell: {cell}, distance {score:.4g}; {arguments.generations} weight steps: {mixture.took_s:.1f} s")
    print(f"degan generate {arguments.out} --mixture --out samples.png")
    return 0


def _import_lipizzaner(arguments: argparse.Namespace) -> int:
    default = _parser().get_default
    for name in ("size", "samples", "generations", "seed", "inception", "set"):
        if getattr(arguments, name) != default(name):
            raise UsageError(f"--lipizzaner imports a mixture unchanged; remove --{name}")
    from degan.features.cellular.ensemble import lipizzaner

    with os_errors(f"cannot write {arguments.out}"):
        weights = lipizzaner.import_ensemble(arguments.run, arguments.out)
    for name, weight in sorted(weights.items(), key=lambda item: -item[1]):
        print(f"  {weight:6.1%}  {name}")
    print(f"degan generate {arguments.out} --mixture --out samples.png")
    return 0
