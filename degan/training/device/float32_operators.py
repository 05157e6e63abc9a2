"""Makes autocast compute in float32 where a device would refuse an operator.

A GPU's autocast refuses `binary_cross_entropy`, and passes 16-bit values to operators that have no kernel for them,
while the CPU's casts most of them. In plain PyTorch the user would end the autocast region before such a call, but
degan's region covers the whole loss. So these operators get the same rule on every device.

The rules are registered with torch's dispatcher. That costs other operators nothing, and also covers compiled code and
the recomputation of checkpointed activations. They last until the process ends.
"""

import functools
import threading
import warnings
from typing import Any

import torch
from torch.utils._pytree import tree_map_only

LOSSES = "binary_cross_entropy", "ctc_loss"
DECOMPOSITIONS = (
    *("cholesky", "cholesky_inverse", "cholesky_solve", "det", "geqrf", "inverse", "logdet", "lu_solve", "orgqr"),
    *("ormqr", "pinverse", "qr", "slogdet", "svd", "triangular_solve"),
)
OTHERS = "complex", "nanquantile", "polar", "quantile", "stft", "view_as_complex"
FAMILIES = "fft_", "linalg_"
# These members of the families work in 16 bits.
EXCEPTIONS = (
    *("fft_fftshift", "fft_ifftshift", "linalg_cross", "linalg_diagonal", "linalg_matmul", "linalg_multi_dot"),
    *("linalg_matrix_power", "linalg_norm", "linalg_vecdot", "linalg_vector_norm"),
)

_LOCK = threading.Lock()
# By device type. A library's rules end with it.
_LIBRARIES: dict[str, torch.library.Library] = {}


def register(device_type: str) -> None:
    """Register the rules for a type of device, unless that is done."""
    with _LOCK:
        if device_type in _LIBRARIES:
            return
        library = _LIBRARIES[device_type] = torch.library.Library("aten", "IMPL")
        key = "Autocast" + torch._C._dispatch_key_for_device(device_type)
        with warnings.catch_warnings():
            # torch warns that its own rule is replaced.
            warnings.simplefilter("ignore")
            for operator in _operators():
                library.impl(operator, functools.partial(_in_float32, operator, device_type), key)


def _operators() -> list[Any]:
    """The overloads that get the rule; autocast leaves those with `out=` alone."""
    found = []
    for qualified in torch._C._dispatch_get_all_op_names():
        name, _, overload = qualified.removeprefix("aten::").partition(".")
        if name in (*LOSSES, *DECOMPOSITIONS, *OTHERS) or (name.startswith(FAMILIES) and name not in EXCEPTIONS):
            found.append(getattr(getattr(torch.ops.aten, name), overload or "default"))
    return [one for one in found if not one._schema.is_mutable]


def _in_float32(operator: Any, device_type: str, *args: Any, **kwargs: Any) -> Any:
    def widen(tensor: torch.Tensor) -> torch.Tensor:
        return tensor.float() if tensor.dtype in (torch.float16, torch.bfloat16) else tensor

    with torch.autocast(device_type, enabled=False):
        args, kwargs = tree_map_only(torch.Tensor, widen, (args, kwargs))
        return operator(*args, **kwargs)
