"""DICOM images, read with pydicom. Each frame is a sample.

Grey values are rescaled by the modality LUT. The first of these that applies then defines black and white:

1. `data.window`, unless the file has 8 bits,
2. for CT, a single intensity range for the whole dataset (`degan.data.folder.header_rules.ct_scale`),
3. the file's own window, or its VOI LUT,
4. the range of the stored bits if they are fewer than 16,
5. the rule of `degan.data.pixels` over the whole dataset.

MONOCHROME1 is inverted afterwards, and a cross-section is reoriented (`geometry`). Of the fields that identify a
patient, only hashes of three identifiers are kept, to split train and test data by patient, study or series.
"""

import functools
import hashlib
import logging
import warnings
from collections.abc import Iterator
from pathlib import Path
from typing import Any, BinaryIO

import msgspec
import numpy as np

from degan.data.extras import import_extra
from degan.data.folder.image_format import (
    IDENTIFIERS,
    ImageFormat,
    ImageMetadata,
    ScanRequest,
    ValueRange,
    hash_identifier,
)
from degan.data.folder.reading import ACQUIRED, CAPTURE, LOCALISER, NOT_HOUNSFIELD, SCREEN, SECTION, Reading
from degan.data.formats import EIGHT_BITS, STORED_BITS, WINDOWED_8_BITS, Format
from degan.data.pixels import COLOUR, CT, FILE_RANGE, FLOATS, GREY, HOUNSFIELD, INTEGERS, WIDE_KINDS, Scale
from degan.features.medical import dicom_jpeg
from degan.features.medical.geometry import SliceView, view_of

_PIXEL_KEYWORDS = ("PixelData", "FloatPixelData", "DoubleFloatPixelData")
# These modalities have pixels, but are not images of a patient.
_DERIVED_MODALITIES = ("SEG", "RTDOSE")
# SOP class prefixes: of segmentations and dose maps, and of secondary captures.
_DERIVED_CLASSES = ("1.2.840.10008.5.1.4.1.1.66.", "1.2.840.10008.5.1.4.1.1.481.2.")
_CAPTURE_CLASSES = "1.2.840.10008.5.1.4.1.1.7."
# Values of ImageType. The standard defines LOCALIZER; the others are manufacturers' terms.
_IMAGE_TYPES = {"LOCALIZER": LOCALISER, "SCOUT": LOCALISER, "SCREEN SAVE": SCREEN, "DOSE_INFO": SCREEN}
_CROSS_SECTIONAL_MODALITIES = ("CT", "MR", "PT")
# The values of RescaleType that say Hounsfield units, or nothing: many scanners write US, which means unspecified.
_MAY_BE_HOUNSFIELD = ("", "HU", "HU_MOD", "US")
# The standard allows only YES.
_TRUE = ("YES", "Y", "TRUE", "1")
# Each holds a pixel's height, then its width.
_SPACINGS = ("PixelSpacing", "ImagerPixelSpacing", "NominalScannedPixelSpacing", "PixelAspectRatio")


def looks_like_dicom(start: bytes) -> bool:
    """Whether a file's first 132 bytes look like DICOM, with or without the preamble."""
    return start[128:132] == b"DICM" or (start[:2] == b"\x08\x00" and start[3:4] == b"\0" and start[2] <= 0x16)


def scan(request: ScanRequest) -> ImageMetadata:
    """Read a file's header, and its values if they are requested, have no fixed range, or may be truncated."""
    _, stream, marks, digest, reading, must_decode = request
    dataset = _read_dataset(stream, defer_size=256)
    name = next((name for name in _PIXEL_KEYWORDS if name in dataset), None)
    sop_class_uid = dataset.file_meta.get("MediaStorageSOPClassUID") or dataset.get("SOPClassUID")
    if name is None:
        if sop_class_uid is None:
            raise ValueError("it is not a DICOM file")
        if "Image Storage" in sop_class_uid.name:
            raise ValueError("it has no pixel data, and may be truncated")
    sop_class = f"{dataset.get('SOPClassUID') or sop_class_uid}."
    is_derived = dataset.get("Modality") in _DERIVED_MODALITIES or sop_class.startswith(_DERIVED_CLASSES)
    if name is None or is_derived:
        return ImageMetadata(marks, digest, GREY, (0, 0), False, None, frames=0, header_format=Format(EIGHT_BITS))

    if not dataset.get("Rows") or not dataset.get("Columns"):
        raise ValueError("its header has no image size")
    size = (int(dataset.Columns), int(dataset.Rows))
    frames = int(dataset.get("NumberOfFrames") or 1)
    syntax = dataset.file_meta.TransferSyntaxUID
    is_complete = False
    pixels_at = 0 if syntax.is_deflated else getattr(dataset.get_item(name, keep_deferred=True), "value_tell", 0)
    if not syntax.is_compressed and not syntax.is_deflated:
        element = dataset.get_item(name, keep_deferred=True)
        needed = size[0] * size[1] * frames * int(dataset.get("SamplesPerPixel") or 1) * dataset.BitsAllocated // 8
        is_complete = needed <= min(element.length, stream.seek(0, 2) - element.value_tell)

    scale = _header_scale(dataset, 0) if _is_ct(dataset) else None
    identifiers = tuple(hash_identifier(str(dataset.get(keyword) or "")) for keyword in IDENTIFIERS)
    # Only an enhanced file describes each frame separately.
    described = range(max(1, min(frames, len(dataset.get("PerFrameFunctionalGroupsSequence") or ()))))
    views = [_view(dataset, frame_index, reading) for frame_index in described]
    is_remapped = bool(dataset.get("VOILUTSequence")) or (
        scale is not None and any(_has_other_window(dataset, frame_index, scale) for frame_index in described)
    )
    planes = tuple(sorted({view.plane for view in views} - {""}))
    other_unit = next(filter(None, (_other_unit(dataset, frame_index) for frame_index in described)), "")
    header = ImageMetadata(
        marks,
        digest,
        kind=_kind(dataset),
        size=views[0].size(*size),
        is_animation=False,
        values=None,
        frames=frames,
        identifiers=identifiers,
        window=(scale.low, scale.high) if scale else None,
        has_text=str(dataset.get("BurnedInAnnotation")).strip().upper() in _TRUE,
        image_type=_image_type(dataset, sop_class),
        planes=planes,
        is_transformed=is_remapped or not all(view.is_as_stored for view in views),
        other_unit=other_unit,
        header_format=_format(dataset, described, reading)._replace(planes=planes, has_other_unit=bool(other_unit)),
    )
    values = _value_range(stream, frames) if must_decode or not is_complete or header.kind in WIDE_KINDS else None
    return msgspec.structs.replace(header, values=values, pixels=_pixel_digest(stream, pixels_at) if pixels_at else "")


def _value_range(stream: BinaryIO, frames: int) -> ValueRange:
    stream.seek(0)
    extrema = np.array([(frame.min(), frame.max()) for frame in read_values(stream)], dtype=np.float64)
    if not np.isfinite(extrema).all():
        raise ValueError("it has values that are not finite (NaN or infinity)")
    if len(extrema) < frames:
        raise ValueError(f"it has only {len(extrema)} of its {frames} frames")
    return ValueRange(float(extrema.min()), float(extrema.max()), bool(extrema.min() == extrema.max()))


def _pixel_digest(stream: BinaryIO, start: int) -> str:
    """Return the digest of the stored pixels at the end of a DICOM file; "" for a blank image."""
    stream.seek(start)
    digest = hashlib.sha256()
    is_blank = True
    while chunk := stream.read(2**22):
        digest.update(chunk)
        is_blank = is_blank and chunk[2:] == chunk[:-2]
    return "" if is_blank else digest.hexdigest()[:16]


def family_name(path: Path) -> str:
    """Return the patient's family name, or "", for comparison with the folder's name."""
    return str(_read_dataset(path, defer_size=256).get("PatientName") or "").partition("^")[0]


def read_values(source: Path | BinaryIO) -> Iterator[np.ndarray]:
    """Yield the frames for the range scan: rescaled if the dataset determines their range, else as `images` does."""
    dataset = _read_dataset(source)
    is_shared = _kind(dataset) in (INTEGERS, FLOATS)
    for frame_index, frame in enumerate(_iter_frames(dataset)):
        yield (
            _apply_modality_lut(dataset, frame_index, frame)
            if is_shared
            else _render_frame(dataset, frame_index, frame, {})
        )


def stacked_values(path: Path) -> np.ndarray:
    return np.stack(list(read_values(path)))


def value_versions(path: Path) -> Iterator[np.ndarray]:
    """Yield the frames as stored, rescaled, inverted if they are MONOCHROME1, and as the header displays them."""
    dataset = _read_dataset(path)
    stored = np.stack(list(_iter_frames(dataset)))
    interpretation = str(dataset.get("PhotometricInterpretation") or "MONOCHROME2")
    yield stored
    if interpretation.startswith("MONOCHROME"):
        rescaled = np.stack([_apply_modality_lut(dataset, index, frame) for index, frame in enumerate(stored)])
        if (rescaled != stored).any():
            yield rescaled
    if interpretation == "MONOCHROME1":
        yield 2 ** int(dataset.BitsStored) - 1 - stored.astype(np.int64)
    # A window may leave only a mask of an image, which is the same for many patients.
    shown_frames = stacked_values(path)
    if shown_frames.dtype == np.uint8 and np.count_nonzero(np.bincount(shown_frames.ravel())) > 2:
        yield shown_frames


def extremes(path: Path) -> tuple[float, float]:
    """Return the lowest and the highest rescaled value of a greyscale file."""
    dataset = _read_dataset(path)
    frames = (_apply_modality_lut(dataset, index, frame) for index, frame in enumerate(_iter_frames(dataset)))
    by_frame = np.array([(frame.min(), frame.max()) for frame in frames])
    return float(by_frame.min()), float(by_frame.max())


def images(
    path: Path, scales: dict[str, Scale], numbers: list[int], reading: Reading
) -> Iterator[tuple[np.ndarray, float]]:
    """Yield these frames as uint8 (height, width) or (height, width, 3), each with its pixel aspect ratio.

    Args:
        scales: the scale for each kind of value with more than 8 bits. An entry for `CT`, `FILE_RANGE` or
            `WINDOWED_8_BITS` overrides the window in each file's header.
    """
    dataset = _read_dataset(path)
    for frame_index, frame in zip(numbers, _iter_frames(dataset, numbers), strict=True):
        view = _view(dataset, frame_index, reading)
        yield np.ascontiguousarray(view.apply(_render_frame(dataset, frame_index, frame, scales))), view.aspect


FORMAT = ImageFormat(
    (".dcm", ".dicom", ".dic", ".ima"),
    scan,
    images,
    stacked_values,
    value_versions,
    has_signature=looks_like_dicom,
    extremes=extremes,
    family_name=family_name,
)


@functools.cache
def _pydicom() -> Any:
    pydicom = import_extra("pydicom", "DICOM files")
    # Its warnings quote header fields, and concern deviations from the standard that it can handle.
    logging.getLogger("pydicom").setLevel(logging.CRITICAL)
    return pydicom


def _read_dataset(source: Path | BinaryIO, defer_size: int | None = None) -> Any:
    pydicom = _pydicom()
    if not any(module and module.pattern == "pydicom" for _, _, _, module, _ in warnings.filters[:1]):
        warnings.filterwarnings("ignore", module="pydicom")
    dataset = pydicom.dcmread(source, force=True, defer_size=defer_size)
    if not dataset.file_meta.get("TransferSyntaxUID"):
        is_implicit, is_little = dataset.original_encoding
        uid = pydicom.uid
        explicit = uid.ExplicitVRLittleEndian if is_little else uid.ExplicitVRBigEndian
        dataset.file_meta.TransferSyntaxUID = uid.ImplicitVRLittleEndian if is_implicit else explicit
    return dataset


def _iter_frames(dataset: Any, indices: list[int] | None = None) -> Iterator[np.ndarray]:
    pixels = _pydicom().pixels
    syntax = dataset.file_meta.TransferSyntaxUID
    if _needs_plugin(syntax):
        decoder = pixels.decoders.base.Decoder(syntax)
        decoder.add_plugin("imagecodecs", (dicom_jpeg.__name__, dicom_jpeg.decode_frame.__name__))
        return (frame for frame, _ in decoder.iter_array(dataset, indices=indices, **pixels.as_pixel_options(dataset)))
    frames: Iterator[np.ndarray] = pixels.iter_pixels(dataset, indices=indices)
    return frames


def _needs_plugin(syntax: str) -> bool:
    """Whether `dicom_jpeg` must decode this transfer syntax. Raises DataError if no decoder is installed.

    pylibjpeg takes precedence if installed, because decoders round lossy JPEG differently and existing runs used it.
    """
    if syntax not in dicom_jpeg.DECODER_DEPENDENCIES:
        return False
    installed = _pydicom().pixels.get_decoder(syntax).available_plugins
    if not installed:
        dicom_jpeg.codecs()
    return "pylibjpeg" not in installed and dicom_jpeg.is_available(syntax)


def _image_type(dataset: Any, sop_class: str) -> str:
    stated = [_IMAGE_TYPES[term] for term in _image_type_terms(dataset) if term in _IMAGE_TYPES]
    if stated:
        return stated[0]
    if sop_class.startswith(_CAPTURE_CLASSES):
        return CAPTURE
    return SECTION if dataset.get("Modality") in _CROSS_SECTIONAL_MODALITIES else ACQUIRED


def _image_type_terms(dataset: Any) -> list[str]:
    terms = dataset.get("ImageType") or ()
    return [str(term).strip().upper() for term in ([terms] if isinstance(terms, str) else terms)]


def _view(dataset: Any, frame_index: int, reading: Reading) -> SliceView:
    if not reading.applies_geometry:
        return SliceView()
    orientation = _frame_attributes(dataset, frame_index, "PlaneOrientationSequence")
    if "RECON TOMO" in _image_type_terms(dataset) and dataset.get("DetectorInformationSequence"):
        orientation = dataset.DetectorInformationSequence[0]
    # Tomosynthesis is stored in the hanging orientation of mammograms, which state no directions.
    directions = [] if dataset.get("Modality") == "MG" else _float_list(orientation, "ImageOrientationPatient")
    measures = _frame_attributes(dataset, frame_index, "PixelMeasuresSequence")
    return view_of(directions, next(filter(None, (_float_list(measures, keyword) for keyword in _SPACINGS)), []))


def _is_ct(dataset: Any) -> bool:
    """Whether the rescaled values are Hounsfield units."""
    if dataset.get("Modality") != "CT" or _kind(dataset) != FILE_RANGE:
        return False
    return _frame_attributes(dataset, 0, "PixelValueTransformationSequence").get("RescaleType") not in NOT_HOUNSFIELD


def _other_unit(dataset: Any, frame_index: int) -> str:
    """Return `DicomHeader.other_unit` for one frame."""
    if (
        _kind(dataset) != FILE_RANGE
        or dataset.get("VOILUTSequence")
        or _header_scale(dataset, frame_index) is not HOUNSFIELD
    ):
        return ""
    unit = (
        str(_frame_attributes(dataset, frame_index, "PixelValueTransformationSequence").get("RescaleType") or "")
        .strip()
        .upper()
    )
    return "" if unit in _MAY_BE_HOUNSFIELD else unit


def _has_other_window(dataset: Any, frame_index: int, scale: Scale) -> bool:
    """Whether a frame's display window differs from a linear one over `scale`."""
    is_sigmoid = _frame_attributes(dataset, frame_index, "FrameVOILUTSequence").get("VOILUTFunction") == "SIGMOID"
    return is_sigmoid or _header_scale(dataset, frame_index) != scale


def _kind(dataset: Any) -> str:
    if not str(dataset.get("PhotometricInterpretation") or "MONOCHROME2").startswith("MONOCHROME"):
        return COLOUR
    if dataset.BitsAllocated <= 8:
        return GREY
    if dataset.get("VOILUTSequence") or _header_scale(dataset, 0):
        return FILE_RANGE
    slope, intercept = _slope_and_intercept(dataset, 0)
    return INTEGERS if "PixelData" in dataset and slope.is_integer() and intercept.is_integer() else FLOATS


def _format(dataset: Any, frames: range, reading: Reading) -> Format:
    kind = _kind(dataset)
    if kind == COLOUR:
        return Format(EIGHT_BITS)
    has_table = bool(dataset.get("VOILUTSequence"))
    has_window = has_table or _window(_frame_attributes(dataset, 0, "FrameVOILUTSequence")) is not None
    scale = None if has_table else _header_scale(dataset, 0)
    is_linear = scale is not None and not any(_has_other_window(dataset, index, scale) for index in frames)
    header_range = (scale.low, scale.high) if scale is not None and is_linear else None

    if kind == GREY:
        kind = WINDOWED_8_BITS if has_window and header_range != (0, 255) else EIGHT_BITS
    elif _is_ct(dataset):
        kind = FILE_RANGE if reading.ct_by_header else CT
    elif kind == FILE_RANGE and not has_window:
        kind = STORED_BITS
    return Format(kind, header_range, has_window, dataset.get("PhotometricInterpretation") == "MONOCHROME1")


def _render_frame(dataset: Any, frame_index: int, frame: np.ndarray, scales: dict[str, Scale]) -> np.ndarray:
    kind = _kind(dataset)
    pixels = _pydicom().pixels
    if dataset.get("PhotometricInterpretation") == "PALETTE COLOR":
        frame = pixels.apply_color_lut(frame, dataset)[..., :3]
        return Scale(0, np.iinfo(frame.dtype).max if frame.max() > 255 else 255).apply(frame)
    if kind == COLOUR:
        return Scale(0, 2**dataset.BitsStored - 1).apply(frame)

    frame = _apply_modality_lut(dataset, frame_index, frame)
    scale = scales[CT] if CT in scales and _is_ct(dataset) else scales.get(WINDOWED_8_BITS if kind == GREY else kind)
    window = _frame_attributes(dataset, frame_index, "FrameVOILUTSequence")
    if scale is None and dataset.get("VOILUTSequence") and _window(window) is None:
        frame, scale = _apply_voi_lut(dataset, frame.round().astype(np.int64))
    elif scale is None and window.get("VOILUTFunction") == "SIGMOID" and (sigmoid_window := _window(window)):
        frame = np.tanh(
            2 * (frame - (sigmoid_window.low + sigmoid_window.high) / 2) / (sigmoid_window.high - sigmoid_window.low)
        )
        scale = Scale(-1, 1)
    image = (scale or _header_scale(dataset, frame_index) or Scale(0, 255)).apply(frame)
    return 255 - image if dataset.get("PhotometricInterpretation") == "MONOCHROME1" else image


def _apply_voi_lut(dataset: Any, frame: np.ndarray) -> tuple[np.ndarray, Scale]:
    """Apply the first VOI LUT (PS3.3 C.11.2.1.1) to integers, and return the result and the range of the entries.

    pydicom indexes an 8-bit table with 8 bits, and so wraps around after 256 entries.
    """
    item = dataset.VOILUTSequence[0]
    count, first, bits = item.LUTDescriptor
    count = count % 2**16 or 2**16
    if first >= 2**15 and dataset.get("PixelRepresentation"):
        first -= 2**16
    if isinstance(item.LUTData, bytes):
        table = np.frombuffer(item.LUTData, "<u2" if dataset.file_meta.TransferSyntaxUID.is_little_endian else ">u2")
    else:
        table = np.array(item.LUTData, ndmin=1)
    # 8-bit entries are stored either one or two per 16-bit word.
    if bits == 8 and len(table) == (count + 1) // 2 < count:
        table = table.astype("<u2").view(np.uint8)
    if len(table) < count:
        raise ValueError(f"its VOI LUT has only {len(table):,} of {count:,} entries")

    # Some devices report the bit depth of the storage word instead of that of the entries, or the reverse.
    used = int(table[:count].max()).bit_length()
    bits = bits if bits - 4 < used <= bits else used
    return table[(frame - first).clip(0, count - 1)], Scale(0, 2**bits - 1)


def _apply_modality_lut(dataset: Any, frame_index: int, frame: np.ndarray) -> np.ndarray:
    if dataset.get("ModalityLUTSequence"):
        return np.asarray(_pydicom().pixels.apply_modality_lut(frame, dataset), dtype=np.float64)
    slope, intercept = _slope_and_intercept(dataset, frame_index)
    return frame.astype(np.float64) * slope + intercept


def _slope_and_intercept(dataset: Any, frame_index: int) -> tuple[float, float]:
    item = _frame_attributes(dataset, frame_index, "PixelValueTransformationSequence")
    return _first_float(item.get("RescaleSlope")) or 1.0, _first_float(item.get("RescaleIntercept")) or 0.0


def _header_scale(dataset: Any, frame_index: int) -> Scale | None:
    """Return the range of the rescaled values according to the header; None if the header defines none."""
    if window := _window(_frame_attributes(dataset, frame_index, "FrameVOILUTSequence")):
        return window
    bits = int(dataset.get("BitsStored") or dataset.BitsAllocated)
    if dataset.get("Modality") == "CT" and bits > 8:
        return HOUNSFIELD
    if bits >= 16 or dataset.get("ModalityLUTSequence"):
        return None
    slope, intercept = _slope_and_intercept(dataset, frame_index)
    lowest = -(2 ** (bits - 1)) if dataset.get("PixelRepresentation") else 0
    low, high = sorted(value * slope + intercept for value in (lowest, lowest + 2**bits - 1))
    return Scale(low, high)


def _window(item: Any) -> Scale | None:
    """Return the first window of a header, by PS3.3 C.11.2.1.2."""
    centre, width = _first_float(item.get("WindowCenter")), _first_float(item.get("WindowWidth"))
    if centre is None or width is None:
        return None
    if (item.get("VOILUTFunction") or "LINEAR") == "LINEAR":
        centre, width = centre - 0.5, width - 1
    return Scale(centre - width / 2, centre + width / 2) if width > 0 else None


def _frame_attributes(dataset: Any, frame_index: int, sequence: str) -> Any:
    """Return the item that holds a frame's attributes; in an enhanced file, that is a functional group."""
    for name, index in (("PerFrameFunctionalGroupsSequence", frame_index), ("SharedFunctionalGroupsSequence", 0)):
        groups = dataset.get(name) or ()
        if index < len(groups) and groups[index].get(sequence):
            return groups[index].get(sequence)[0]
    return dataset


def _float_list(item: Any, keyword: str) -> list[float]:
    """Return the numbers of a multi-valued attribute; [] if it is empty or invalid."""
    try:
        return [float(value) for value in item.get(keyword) or ()]
    except TypeError, ValueError:
        return []


def _first_float(value: Any) -> float | None:
    """Return the first number of an attribute; None if it is empty."""
    if value is None or value == "":
        return None
    return float(value) if isinstance(value, int | float | str) else float(value[0])
