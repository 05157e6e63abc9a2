"""One line for an error of a GPU's runtime or libraries. It loads no torch, so every command can use it."""

import contextlib
import sys
import traceback
from typing import Any

# torch has an exception type only for the runtime's errors. Those of the libraries begin so.
LIBRARY_ERRORS = ("CUDA error", "CUDA driver error", "cuDNN error", "cuDNN Frontend error", "cusolver error")
FIX = "check the GPU with nvidia-smi, run it again with CUDA_LAUNCH_BLOCKING=1 for the exact place, or use the CPU"


def explain(error: BaseException) -> str | None:
    """The cause, its place, the device, the versions and the fix; None unless this error comes from a GPU.

    The first one in a chain counts, because the device fails every later call too.
    """
    torch = sys.modules.get("torch")
    first = None
    link: BaseException | None = error
    while torch is not None and link is not None:
        if isinstance(link, torch.AcceleratorError) or _is_from_library(link):
            first = link
        link = link.__context__
    if first is None or "out of memory" in str(first):
        return None
    cause = str(first).strip().partition("\n")[0].replace(";", ",")
    places = [f" at {frame.filename}:{frame.lineno}" for frame in traceback.extract_tb(first.__traceback__, -1)]
    return f"{cause}{''.join(places)}, on {_device_and_versions(torch)}; {FIX}"


def _is_from_library(error: BaseException) -> bool:
    return isinstance(error, RuntimeError) and str(error).startswith(LIBRARY_ERRORS)


def _device_and_versions(torch: Any) -> str:
    device = str(torch.accelerator.current_accelerator())
    versions = [f"PyTorch {torch.__version__}"]
    if torch.cuda.is_initialized():
        versions.append(f"CUDA {torch.version.cuda}" if torch.version.cuda else f"ROCm {torch.version.hip}")
        # A broken context may refuse even these questions.
        with contextlib.suppress(RuntimeError):
            device = f"cuda:{torch.cuda.current_device()}, {torch.cuda.get_device_name()}"
            versions.append(f"cuDNN {torch.backends.cudnn.version()}")
    return f"{device} ({', '.join(versions)})"
