"""torch's process-wide flags, passed from the caller of `degan.train` to its worker processes.

A worker imports the caller's file, so it misses any flags that are set under `if __name__ == "__main__":`.
"""

import contextlib
import functools
import json
import os
import sys
from collections.abc import Callable, Iterator
from typing import Any, NamedTuple

VARIABLE = "DEGAN_TORCH_FLAGS"
# Attribute paths under `torch.backends`. Order matters: setting a legacy flag or a parent's `fp32_precision`
# overwrites a child's, so children come last.
ATTRIBUTES = (
    *(f"cudnn.{name}" for name in ("enabled", "benchmark", "benchmark_limit", "deterministic", "allow_tf32")),
    *(f"cuda.matmul.allow_{name}" for name in ("fp16_reduced_precision_reduction", "bf16_reduced_precision_reduction")),
    *("cuda.matmul.allow_fp16_accumulation", "mkldnn.enabled", "mkldnn.deterministic"),
    *("opt_einsum.enabled", "opt_einsum.strategy", "fp32_precision"),
    *(f"{name}.fp32_precision" for name in ("cudnn", "cudnn.conv", "cudnn.rnn", "cuda.matmul")),
    *(f"{name}.fp32_precision" for name in ("mkldnn", "mkldnn.conv", "mkldnn.rnn", "mkldnn.matmul")),
)
ATTENTION = "flash", "mem_efficient", "math", "cudnn"
FILL = "fill_uninitialized_memory"


class _Flag(NamedTuple):
    get: Callable[[], Any]
    set: Callable[[Any], object]


def _flags() -> dict[str, _Flag]:
    import torch
    import torch.utils.deterministic

    cuda, mha = torch.backends.cuda, torch.backends.mha
    flags = {
        "matmul_precision": _Flag(torch.get_float32_matmul_precision, torch.set_float32_matmul_precision),
        "deterministic": _Flag(torch.get_deterministic_debug_mode, torch.set_deterministic_debug_mode),
        "anomaly": _Flag(torch.is_anomaly_enabled, torch.autograd.set_detect_anomaly),
        "mha.fastpath": _Flag(mha.get_fastpath_enabled, mha.set_fastpath_enabled),
        FILL: _Flag(*(functools.partial(access, torch.utils.deterministic, FILL) for access in (getattr, setattr))),
        "math_sdp.reduction": _Flag(cuda.fp16_bf16_reduction_math_sdp_allowed, cuda.allow_fp16_bf16_reduction_math_sdp),
    }
    for name in ATTENTION:
        flags[f"{name}_sdp"] = _Flag(getattr(cuda, f"{name}_sdp_enabled"), getattr(cuda, f"enable_{name}_sdp"))
    for path in ATTRIBUTES:
        *owners, name = path.split(".")
        owner: Any = functools.reduce(getattr, owners, torch.backends)
        flags[path] = _Flag(functools.partial(getattr, owner, name), functools.partial(setattr, owner, name))
    return flags


def current_flags() -> dict[str, Any]:
    result = {}
    for name, flag in _flags().items():
        # torch refuses to read a legacy TF32 flag after a newer one was set.
        with contextlib.suppress(RuntimeError):
            result[name] = flag.get()
    return result


@contextlib.contextmanager
def passed_to_children() -> Iterator[None]:
    """A context in which child processes inherit this process's flags through the environment."""
    if "torch" not in sys.modules or VARIABLE in os.environ:
        yield
        return
    os.environ[VARIABLE] = json.dumps(current_flags())
    try:
        yield
    finally:
        del os.environ[VARIABLE]


def apply_inherited() -> None:
    if VARIABLE not in os.environ:
        return
    flags = _flags()
    for name, value in json.loads(os.environ[VARIABLE]).items():
        # Setting a flag to its current value would still mix torch's two TF32 APIs.
        if current_flags().get(name) != value:
            flags[name].set(value)
