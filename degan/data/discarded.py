"""What a reader discards of the images that it uses: their margins, a channel, or colour. Each loss is a warning."""

from collections.abc import Iterable, Iterator

from PIL import Image, TiffImagePlugin

from degan.data.dataset_summary import LeftOut
from degan.data.pixels import WIDE_KINDS, kind_of

# Each completes "the image is ...".
CROPPED = "not square, and cropped to the central square"
EXTRA_CHANNEL = "read without the alpha or fourth channel"
GREYED = "in colour, and converted to greyscale"
NARROWED = "in 16-bit colour or with 16-bit alpha, and read as 8 bits"
BAD_PROFILE = "read as sRGB, because the colour profile is unusable"
_ADVICE = {
    BAD_PROFILE: "if their colours are wrong, convert them to sRGB",
    CROPPED: "pad them to a square to keep everything",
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
    """Counts the losses of a dataset's images."""

    def __init__(self) -> None:
        self._losses = LeftOut()
        self._count = 0
        # The largest share that a crop removes, and the size of that image.
        self._worst_crop = 0.0, ""

    def add(self, name: str, cropped_size: tuple[int, int] | None, losses: Iterable[str], count: int = 1) -> None:
        """Count images; `cropped_size` is their (width, height) if they are cropped to a square."""
        self._count += count
        if cropped_size is not None and min(cropped_size) < max(cropped_size):
            losses = [CROPPED, *losses]
            share = 1 - min(cropped_size) / max(cropped_size)
            self._worst_crop = max(self._worst_crop, (share, "{} x {}".format(*cropped_size)))
        for loss in losses:
            self._losses.add(loss, *[name] * count)

    def warnings(self) -> Iterator[str]:
        """Yield one sentence for each kind of loss."""
        share, size = self._worst_crop
        for loss, (count, example) in self._losses.items():
            extent = f", which discards up to {100 * share:.2g}% at {size} pixels" if loss == CROPPED else ""
            yield f"{count:,} of {self._count:,} images ({example}) are {loss}{extent}; {_ADVICE[loss]}"
