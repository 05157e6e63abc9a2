"""`degan fetch`: download pretrained weights to the cache, before a run or for an offline site."""

import re

from degan.errors import UsageError
from degan.settings.schema.models import HUB_NAME
from degan.utils import console


@console.command("degan fetch")
def main(argv: list[str]) -> int:
    parser = console.Parser(prog="degan fetch", description="Fetch pretrained weights into $DEGAN_CACHE.")
    parser.add_argument(
        "names",
        nargs="*",
        metavar="NAME",
        help="model names on huggingface.co; default: all that degan itself uses",
    )
    names = parser.parse_args(argv).names
    for name in names:
        if not re.match(HUB_NAME, name):
            raise UsageError(f"{name}: expected the name of a model on the hub, as owner/model; or give none")

    from degan.models import pretrained

    for name in names or pretrained.DIGESTS:
        _, digest = pretrained.load(name)
        print(f"{pretrained.fetch(name)}  sha256 {digest[:16]}")
    print(f"for a site without internet: copy these files to $DEGAN_CACHE/{pretrained.FOLDER} there")
    return 0
