"""What CUDA's kernels demand of their arguments, and a CPU's do not. `tests.support.fake_device` checks each kernel.

| rule | source |
| --- | --- |
| the tensors of a library's kernel start at a multiple of 16 bytes | cuDNN's batch normalisation on an H200; \
cuBLASLt's bias (pytorch/pytorch#194497) |
| batch normalisation has contiguous weights and statistics | `cudnn/BatchNorm.cpp` |
| matrix products and convolutions have no integers | the dispatch of `addmm_cuda` and `baddbmm_cuda` |
| some kernels index with 32 bits | the checks of padding and upsampling in `libtorch_cuda` |
| some backward passes have no deterministic form | the documentation of `torch.use_deterministic_algorithms` |
| an index out of range breaks the device for the rest of the process | a device-side assertion |
| a decomposition makes the host wait, for its error code | the notes of `torch.linalg` |
"""

import torch

ALIGNMENT_BYTES = 16
NORMS = {"native_batch_norm", "native_batch_norm_backward", "_native_batch_norm_legit"}
CONVOLUTIONS = {"convolution", "convolution_backward"}
ALIGNED = NORMS | CONVOLUTIONS | {"addmm", "native_layer_norm", "native_group_norm", "embedding"}
# The gradient that autograd passes may be a slice, which torch's own kernels copy.
MAY_BE_SLICES = {"grad_output", "grad_out"}
PER_CHANNEL = ("weight", "bias", "running_mean", "running_var")
FLOATING = CONVOLUTIONS | {"mm", "bmm", "addmm", "baddbmm", "mv", "addmv", "dot"}
MAX_INDEX = 2**31 - 1
INDEXED_WITH_32_BITS = {"replication_pad2d", "reflection_pad2d", "upsample_bilinear2d", "upsample_nearest2d_backward"}
NOT_DETERMINISTIC = {"_adaptive_avg_pool2d_backward", "adaptive_max_pool2d_backward", "grid_sampler_2d_backward"}
NOT_DETERMINISTIC |= {
    "reflection_pad2d_backward",
    "_upsample_bilinear2d_aa_backward",
    "_upsample_bicubic2d_aa_backward",
}
ASSERTS_INDICES = {"embedding", "index", "index_select", "gather", "index_add_", "nll_loss_forward"}
DECOMPOSITIONS = {"_linalg_eigh", "_linalg_svd", "linalg_eig"}


def check(name: str, given: dict[str, object]) -> None:
    """Raise as CUDA would for the kernel of this name, with these arguments by their names."""
    tensors = {argument: one for argument, one in given.items() if torch.is_tensor(one) and not one.is_cpu}
    for argument, one in tensors.items():
        is_misaligned = one.storage_offset() * one.element_size() % ALIGNMENT_BYTES
        if name in ALIGNED and is_misaligned and argument not in MAY_BE_SLICES:
            raise torch.AcceleratorError(f"CUDA error: misaligned address\n{argument} of {name}")
        if name in NORMS and argument in PER_CHANNEL and not one.is_contiguous():
            raise RuntimeError(f"Expected contiguous tensor, but got non-contiguous tensor for {argument} of {name}")
        if name in FLOATING and not (one.is_floating_point() or one.is_complex()):
            raise NotImplementedError(f'"{name}_cuda" not implemented for {one.dtype}')
        if name in INDEXED_WITH_32_BITS and one.numel() > MAX_INDEX:
            raise RuntimeError(f"{argument} of {name} must fit into 32-bit index math")
    if name in NOT_DETERMINISTIC and torch.are_deterministic_algorithms_enabled():
        raise RuntimeError(f"{name}_cuda does not have a deterministic implementation")


def fatal_form(name: str, error: Exception) -> torch.AcceleratorError | None:
    """The error with which CUDA would answer every later call, if a CPU's kernel has raised this one."""
    is_index = isinstance(error, IndexError) or "out of bounds" in str(error) or "out of range" in str(error)
    if name in ASSERTS_INDICES and is_index:
        return torch.AcceleratorError("CUDA error: device-side assert triggered\nFor debugging consider passing ...")
    return None
