"""Scales new images as a model's training did, whatever their format. `degan predict` and `evaluate` both use it.

The first of these rules that applies gives black and white:

1. 8-bit values are unchanged. 8-bit DICOM keeps its window, unless the training had only plain 8-bit images.
2. `data.window` or `--window`.
3. The training's rule for the same kind of values. DICOM files that all had one range count as a fixed range.
4. The training's only fixed range. Values are compared after the rescale slope, so their container does not matter.
5. A DICOM file's own window or stored bits.

The choice depends on the model and on the file's header, never on the values or on other files. Where the result may
differ from the training's, `remarks` says why.
"""

from collections.abc import Callable, Iterator
from dataclasses import dataclass

import numpy as np

from degan.data.formats import EIGHT_BITS, HEADER_KINDS, STORED_BITS, WINDOWED_8_BITS, Format, Formats
from degan.data.pixels import CT, FILE_RANGE, WIDE_KINDS, Scale
from degan.data.preprocessing import Preprocessing

UNCHANGED = Scale(0, 255)
# An image with at most this many grey levels after scaling is probably in another unit than the range.
_FEW_LEVELS = 2
_WINDOW_SETTING = "--set 'data.window=[LOW,HIGH]'"
_UNKNOWN = Formats(kinds=(), has_details=False, has_all_sites=False)

# Returns the lowest and the highest value of a file; it may have to decode the file.
Extremes = Callable[[], tuple[float, float]]


@dataclass(frozen=True)
class Scaling:
    """How one model scales files of one format.

    Attributes:
        scale: the range to apply; None if the file is used unchanged or by its header, and if `is_missing`.
        source: the kind of the training's values whose range this is; "" for a declared window.
        is_missing: whether the file needs a range, and the model records none.
    """

    steps: Preprocessing
    format: Format
    scale: Scale | None = None
    source: str = ""
    is_missing: bool = False

    @classmethod
    def of(cls, steps: Preprocessing, new: Format) -> Scaling:
        """Apply the rules in the module's docstring."""
        trained = steps.formats or _UNKNOWN
        if new.kind in (EIGHT_BITS, WINDOWED_8_BITS):
            had_no_window = trained.has_details and EIGHT_BITS in trained.kinds and WINDOWED_8_BITS not in trained.kinds
            is_overridden = new.kind == WINDOWED_8_BITS and had_no_window
            return cls(steps, new, UNCHANGED, EIGHT_BITS) if is_overridden else cls(steps, new)
        if steps.window is not None:
            return cls(steps, new, Scale(*steps.window))
        if new.kind in steps.scales:
            return cls(steps, new, steps.scales[new.kind], new.kind)

        fixed = {kind: scale for kind, scale in steps.scales.items() if kind in trained.kinds}
        if trained.header_range is not None:
            fixed[FILE_RANGE] = Scale(*trained.header_range)
        if new.kind in HEADER_KINDS and trained.uses_headers:
            # An inverted file has an inverted window.
            is_fixed = FILE_RANGE in fixed and (new.is_inverted in trained.inverted or not new.has_window)
            return cls(steps, new, fixed[FILE_RANGE], FILE_RANGE) if is_fixed else cls(steps, new)

        # If the kind is among the training's, only another site has its range.
        if new.kind not in trained.kinds and len({(one.low, one.high) for one in fixed.values()}) == 1:
            source, scale = next(iter(fixed.items()))
            return cls(steps, new, scale, source)
        had_windows = trained.has_details and FILE_RANGE in trained.kinds
        is_by_window = new.has_window and had_windows and new.kind not in trained.kinds
        return cls(steps, new, is_missing=new.kind not in HEADER_KINDS and not is_by_window)

    @property
    def scales(self) -> dict[str, Scale]:
        """The range in the form that the decoders take."""
        return {} if self.scale is None else dict.fromkeys((*WIDE_KINDS, CT, FILE_RANGE, WINDOWED_8_BITS), self.scale)

    @property
    def why_missing(self) -> str:
        """A clause that follows the name of the values."""
        known = " and ".join(f"{one} for {kind}" for kind, one in self.steps.scales.items())
        if self._trained.uses_headers and not known:
            return "for which the model records no range (its training used the range in each DICOM file's header)"
        return "for which the model records no range" + (f" (it has {known})" if known else "")

    def evaluation_remarks(self, extremes: Extremes, inferred: Scale | None) -> Iterator[str]:
        """Like `remarks`, for `degan evaluate`, which replaces a missing range by the one `inferred` from the data."""
        if self.is_missing:
            yield (
                f"{self.format.kind}, {self.why_missing}; scaled by {inferred or 'its own window'}, as a training on "
                f"this data would; {_WINDOW_SETTING} gives another range"
            )
        elif self.source in self.steps.by_site:
            yield (
                f"scaled by {self.scale}, the range of this worker's site, but each site has trained with its own; "
                f"{_WINDOW_SETTING} gives another"
            )
        yield from self.remarks(extremes, _WINDOW_SETTING)

    def remarks(self, extremes: Extremes, option: str) -> Iterator[str]:
        """Yield at most one clause about the scaling and one about the plane, if they may differ from the training's.

        Args:
            option: the option that sets a window, such as `--window`.
        """
        if remark := self._of_inversion() or self._of_values(extremes, option):
            yield remark
        planes = self._trained.planes
        if planes and (others := [plane for plane in self.format.planes if plane not in planes]):
            where = "" if self._trained.has_all_sites else " at this site"
            yield f"{' and '.join(others)}, but the model has trained on {' and '.join(planes)} slices{where}"

    @property
    def _trained(self) -> Formats:
        return self.steps.formats or _UNKNOWN

    def _of_values(self, extremes: Extremes, option: str) -> str:
        if self.format.kind == EIGHT_BITS:
            return self._of_8_bits()
        if self.is_missing or (self.scale is not None and not self.source):
            return ""
        if self.format.has_other_unit and (self.scale is None or self.source == CT):
            return f"scaled as Hounsfield units, but its RescaleType is not HU; {option} gives another range"
        return self._of_header(option) if self.scale is None else self._of_range(self.scale, extremes, option)

    def _of_8_bits(self) -> str:
        steps = self.steps
        if steps.formats is None and steps.window is not None:
            used = f"scales wider values by {Scale(*steps.window)}"
        elif steps.formats is not None and EIGHT_BITS not in steps.formats.kinds and not self._is_identity():
            used = f"has trained on {self._trained_values()}"
        else:
            return ""
        return f"8-bit, and used unchanged, but the model {used}; check that it was converted so"

    def _is_identity(self) -> bool:
        """Whether all ranges of the training left values from 0 to 255 unchanged."""
        trained = self._trained
        ranges = {self.steps.window or self.steps.ranges.get(kind) or trained.header_range for kind in trained.kinds}
        return ranges == {(UNCHANGED.low, UNCHANGED.high)}

    def _of_header(self, option: str) -> str:
        """The remark about a file that is scaled by its own header."""
        kind = FILE_RANGE if self.format.kind == CT else self.format.kind
        if kind in self._trained.kinds:
            return ""
        own = "the range of its stored bits, because it has no window" if kind == STORED_BITS else "its own window"
        fix = "" if kind == WINDOWED_8_BITS else f"; {option} gives another range"
        if self.steps.formats is None:
            return f"scaled by {own}; the model does not record how its training scaled such files{fix}"
        return f"scaled by {own}, but the model has trained on {self._trained_values()}{fix}"

    def _of_range(self, scale: Scale, extremes: Extremes, option: str) -> str:
        """The remark about a file that is scaled by a range of the training."""
        new = self.format
        if new.kind == self.source == CT or (self.source == FILE_RANGE and new.header_range == (scale.low, scale.high)):
            return ""
        fix = f"; {option} gives another" if self.source != EIGHT_BITS else ""
        if self.source == CT:
            return f"taken as Hounsfield units, and scaled by {scale}, the range of the training's CT{fix}"

        low, high = extremes()
        if low < scale.low or high > scale.high:
            return f"clipped to {scale}, the range of the training{fix}"
        if new.kind == self.source:
            return ""
        black, white = scale.apply(np.array([low, high])).tolist()
        if low < high and white - black < _FEW_LEVELS:
            return f"almost constant in {scale}, the range of the training, so probably in another unit{fix}"
        if not self._trained.has_all_sites:
            return (
                f"scaled by {scale}, as this site's training images; other sites may have scaled such files otherwise"
            )
        return ""

    def _of_inversion(self) -> str:
        trained = self._trained
        # A window says how the file is displayed, also if it is inverted.
        if self.is_missing or (self.scale is None and self.format.has_window):
            return ""
        if trained.has_details:
            is_new = self.format.is_inverted not in trained.inverted
        else:
            is_new = self.format.is_inverted and self.source in WIDE_KINDS and self.source != self.format.kind
        if not is_new:
            return ""
        own = "its stored bits" if self.format.kind == STORED_BITS else UNCHANGED
        scaled = f"scaled by {self.scale or own}"
        if self.format.is_inverted:
            return f"MONOCHROME1, so {scaled} and then inverted; the model records no such training images"
        return f"{scaled} and not inverted, but the training images were MONOCHROME1, and so were inverted"

    def _trained_values(self) -> str:
        """Describe the training's values, and their scaling."""
        trained = self._trained

        def described(kind: str) -> str:
            if kind == EIGHT_BITS:
                may_have_windows = not trained.has_details and self.format.kind == WINDOWED_8_BITS
                return "8-bit images" + (", perhaps without windows" if may_have_windows else "")
            if kind == WINDOWED_8_BITS:
                return "8-bit DICOM, scaled by each file's window"
            if kind not in HEADER_KINDS:
                return kind + (f", scaled by {self.steps.scales[kind]}" if kind in self.steps.scales else "")
            if bounds := self.steps.window or trained.header_range:
                return f"DICOM, scaled by {Scale(*bounds)}"
            if kind == STORED_BITS:
                return "DICOM, scaled by each file's stored bits"
            return "DICOM, scaled by each file's window" + (" if it had one" if not trained.has_details else "")

        return " and ".join(dict.fromkeys(map(described, trained.kinds)))
