"""Reads a file that `degan export` has written. Nothing in the file is unpickled or run as Python.

Loading a PyTorch program (`.pt2`, or TorchScript's `.pt`) can run any code, so degan never loads one. It reads the
description and the raw tensors from the archive, and builds the network itself, as it does for safetensors. An ONNX
graph runs in ONNX Runtime.
"""

import hashlib
import json
import zipfile
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import torch
from safetensors import safe_open
from torch import nn

from degan.data.names import error_line
from degan.errors import UsageError
from degan.storage.artifacts import description
from degan.storage.artifacts.description import Description
from degan.utils.installing import install_command

ONNX, SAFETENSORS = ".onnx", ".safetensors"
KINDS = (ONNX, ".pt2", ".pt", SAFETENSORS)
# A program's extra file that maps each tensor's name to the digest of its bytes, its dtype and its shape.
TENSORS = "tensors"
_DTYPES = {str(one).removeprefix("torch."): one for one in vars(torch).values() if isinstance(one, torch.dtype)}

State = dict[str, torch.Tensor]


def is_model_file(path: Path) -> bool:
    """Whether a path is meant as a model file, and not as a run folder."""
    return path.is_file() or (path.suffix.lower() in KINDS and not path.is_dir())


def is_onnx(path: Path) -> bool:
    return is_model_file(path) and path.suffix.lower() == ONNX


def read(file: Path) -> tuple[Description, State]:
    """Read an export's description and tensors. Raises UsageError if it is not degan's, damaged, or ONNX."""
    suffix = _checked_suffix(file)
    if suffix == ONNX:
        raise UsageError(f"{file}: an ONNX file can only predict; name the run, or export it as .safetensors")
    try:
        return _read_safetensors(file) if suffix == SAFETENSORS else _read_program(file)
    except UsageError:
        raise
    except Exception as error:  # The readers raise many exception types.
        raise _unreadable_error(file, error) from None


def _checked_suffix(file: Path) -> str:
    if not file.is_file():
        raise UsageError(f"there is no file {file}; name a run folder, or a file of `degan export`")
    if file.suffix.lower() not in KINDS:
        raise UsageError(f"{file} is not a degan model; name a run folder, or an export: {', '.join(KINDS)}")
    return file.suffix.lower()


def _unreadable_error(file: Path, error: Exception) -> UsageError:
    if isinstance(error, OSError) and error.strerror:
        return UsageError(f"cannot read {file}: {error.strerror}")
    return UsageError(f"{file} is damaged, or not a degan model ({error_line(error)[:120]}); export the run again")


def _read_safetensors(file: Path) -> tuple[Description, State]:
    with safe_open(file, "pt") as stored:
        described = description.from_metadata(stored.metadata() or {}, file)
        # Clone, so that the tensors stay valid if the file changes.
        return described, {name: stored.get_tensor(name).clone() for name in stored.keys()}  # noqa: SIM118


# --- PyTorch programs -------------------------------------------------------------------------------


def bytes_of(tensor: torch.Tensor) -> bytes:
    """The raw bytes of a tensor, as stored in a torch archive."""
    return tensor.detach().cpu().contiguous().flatten().view(torch.uint8).numpy().tobytes()


def tensor_index(tensors: Mapping[str, torch.Tensor]) -> dict[str, tuple[str, str, list[int]]]:
    """The content of `TENSORS`."""
    return {
        name: (hashlib.sha256(bytes_of(one)).hexdigest(), str(one.dtype).removeprefix("torch."), list(one.shape))
        for name, one in tensors.items()
    }


def entries_by_digest(archive: zipfile.ZipFile) -> dict[str, str]:
    """The names of an archive's entries, by the digest of their content."""
    entries = {}
    for name in archive.namelist():
        with archive.open(name) as entry:
            digest = hashlib.sha256()
            while chunk := entry.read(2**22):
                digest.update(chunk)
        entries[digest.hexdigest()] = name
    return entries


def _read_program(file: Path) -> tuple[Description, State]:
    with zipfile.ZipFile(file) as archive:
        if all(entry.header_offset for entry in archive.infolist()):
            # In a truncated file, `zipfile` finds an archive that is nested in it.
            raise ValueError("its end is missing")
        extras = {name.partition("/extra/")[2]: name for name in archive.namelist()}
        texts = {key: archive.read(extras[key]).decode() for key in (description.KEY, TENSORS) if key in extras}
        described = description.from_metadata(texts, file)
        entries = entries_by_digest(archive)
        tensors = {}
        for name, (digest, dtype, shape) in json.loads(texts[TENSORS]).items():
            if digest not in entries:
                raise ValueError(f"it lacks the tensor {name}")
            content = bytearray(archive.read(entries[digest]))
            values = torch.frombuffer(content, dtype=_DTYPES[dtype]) if content else torch.empty(0)
            tensors[name] = values.to(_DTYPES[dtype]).reshape(shape)
    return described, tensors


# --- ONNX -------------------------------------------------------------------------------------------


def import_runtime() -> Any:
    """Import ONNX Runtime. Raises UsageError if it is not installed."""
    try:
        import onnxruntime
    except ModuleNotFoundError as error:
        raise UsageError(f"ONNX needs the package {error.name}; {install_command('export')}") from None
    return onnxruntime


class OnnxNetwork(nn.Module):
    """An ONNX file as a network from CPU tensors to a CPU tensor, without parameters and gradients.

    Raises:
        UsageError: the file is not a degan export or is damaged, or ONNX Runtime does not support the device.
    """

    def __init__(self, file: Path, device: torch.device | None = None) -> None:
        super().__init__()
        _checked_suffix(file)
        onnxruntime = import_runtime()
        providers: list[Any] = ["CPUExecutionProvider"]
        if device is not None and device.type != "cpu":
            if not self.can_use(device):
                fix = "use --device cpu, or a .safetensors file"
                raise UsageError(f"this ONNX Runtime cannot compute on {device}; {fix}")
            providers.insert(0, ("CUDAExecutionProvider", {"device_id": device.index or 0}))

        options = onnxruntime.SessionOptions()
        # Silence ONNX Runtime's log; its errors are also raised as exceptions.
        options.log_severity_level = 4
        options.intra_op_num_threads = torch.get_num_threads()
        try:
            # Loading from bytes stops the graph from referring to other files as external weights.
            self._session = onnxruntime.InferenceSession(file.read_bytes(), options, providers=providers)
        except Exception as error:  # ONNX Runtime has no common exception base class.
            raise _unreadable_error(file, error) from None
        self.described = description.from_metadata(self._session.get_modelmeta().custom_metadata_map, file)
        self._file = file
        self.eval()

    @staticmethod
    def can_use(device: torch.device) -> bool:
        """Whether the installed ONNX Runtime supports this accelerator."""
        return device.type == "cuda" and "CUDAExecutionProvider" in import_runtime().get_available_providers()

    def forward(self, *tensors: torch.Tensor) -> torch.Tensor:
        inputs = self.described.inputs
        if len(tensors) != len(inputs):
            raise UsageError(f"{self._file} takes {', '.join(spec.name for spec in inputs)}; give each of them")
        arrays = {}
        for spec, tensor in zip(inputs, tensors, strict=True):
            cast = tensor.detach().cpu().to(_DTYPES.get(spec.dtype, tensor.dtype))
            if not cast.is_floating_point() and (cast != tensor.cpu()).any():
                raise UsageError(
                    f"{self._file} takes {spec.dtype} as {spec.name}, which cannot hold these values; convert them"
                )
            arrays[spec.name] = cast.numpy()
        used = {spec.name for spec in self._session.get_inputs()}
        try:
            outputs = self._session.run(None, {name: array for name, array in arrays.items() if name in used})
        except Exception as error:
            expected = ", ".join(f"{spec.name} of {' x '.join(map(str, ('n', *spec.shape)))}" for spec in inputs)
            raise UsageError(
                f"{self._file} takes {expected}, but failed on the given inputs: {error_line(error)[:200]}"
            ) from None
        return torch.as_tensor(outputs[0])
