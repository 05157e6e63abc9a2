"""What a reader discards of the images that it uses: a channel, colour or precision. Each loss is a warning."""

from collections.abc import Iterable, Iterator

from PIL import Image, TiffImagePlugin

from degan.data.dataset_summary import LeftOut
from degan.data.pixels import WIDE_KINDS, kind_of
from degan.data.proportions import ImageSize

# Each completes "the image is ...".
EXTRA_CHANNEL = "read without the alpha or fourth channel"
GREYED = "in colour, and converted to greyscale"
NARROWED = "in 16-bit colour or with 16-bit alpha, and read as 8 bits"
BAD_PROFILE = "read as sRGB, because the colour profile is unusable"
_ADVICE = {
    BAD_PROFILE: "if their colours are wrong, convert them to sRGB",
    EXTRA_CHANNEL: "transparent pixels become white; to keep it, give --code a dataset of channels x height x width",
    GREYED: "data.channels: 3 keeps the colour",
    NARROWED: "to keep their units, save them as greyscale, or as arrays in an .npz file",
}


def losses_of(image: Image.Image) -> tuple[str, ...]:
    """What any conversion of an image discards, by its header. Only an image that is not loaded shows `NARROWED`."""
    bands = len(image.getbands())
    stored_bands = getattr(image, "tag_v2", {}).get(TiffImagePlugin.SAMPLESPERPIXEL, bands)
    has_16_bits = any(";16" in str(decoder_arguments) for *_, decoder_arguments in getattr(image, "tile", ()))
    found = {
        EXTRA_CHANNEL: image.has_transparency_data or (bands > 3 and image.mode != "CMYK") or stored_bands > bands,
        NARROWED: has_16_bits and image.format in ("PNG", "TIFF") and kind_of(image.mode) not in WIDE_KINDS,
    }
    return tuple(loss for loss, applies in found.items() if applies)


class Discarded:
    """Counts the losses of a dataset's images.

    Attributes:
        sizes: those of the images that are made square, for a reader that learns them one by one.
    """

    def __init__(self) -> None:
        self._losses = LeftOut()
        self._count = 0
        self.sizes: list[ImageSize] = []

    def add(self, name: str, losses: Iterable[str], count: int = 1) -> None:
        """Count images with these losses."""
        self._count += count
        for loss in losses:
            self._losses.add(loss, *[name] * count)

    def warnings(self) -> Iterator[str]:
        """Yield one sentence for each kind of loss."""
        for loss, (count, example) in self._losses.items():
            yield f"{count:,} of {self._count:,} images ({example}) are {loss}; {_ADVICE[loss]}"
