"""`degan examples [DIR]`: copy the documentation's examples, for users without a source checkout."""

import ast
import shutil
from pathlib import Path

from degan.errors import UsageError
from degan.utils import console

# In a source checkout, this is a symlink to `examples`.
EXAMPLES_DIR = Path(__file__).parents[1] / "example_files"


def _parser() -> console.Parser:
    parser = console.Parser(prog="degan examples", description="Copy the examples into a new folder.")
    parser.add_argument(
        "folder", metavar="DIR", type=Path, nargs="?", default=Path("examples"), help="default: examples"
    )
    return parser


@console.command("degan examples")
def main(argv: list[str]) -> int:
    folder = _parser().parse_args(argv).folder
    files = [
        file.relative_to(EXAMPLES_DIR)
        for pattern in ("*.py", "plain/*.py")
        for file in sorted(EXAMPLES_DIR.glob(pattern))
    ]
    if not files:
        raise UsageError(
            f"{EXAMPLES_DIR} has no examples; install degan from its wheel, or take them from its repository"
        )
    if existing := [file for file in files if (folder / file).exists()]:
        raise UsageError(f"{folder / existing[0]} already exists; choose another folder")
    for file in files:
        (folder / file).parent.mkdir(parents=True, exist_ok=True)
        shutil.copyfile(EXAMPLES_DIR / file, folder / file)
        docstring = ast.get_docstring(ast.parse((EXAMPLES_DIR / file).read_bytes())) or ""
        print(f"{folder / file}: {'The same without degan.' if file.parent.name else docstring.splitlines()[0]}")
    return 0
