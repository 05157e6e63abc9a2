"""Runs each CUDA operator for its checks and allocations, and fills its results with the values of the CPU's kernel."""

import threading

import torch
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_leaves, tree_map, tree_map_only

# They need no kernel.
PLAIN = {"record_stream", "set_", "is_pinned", "_pin_memory", "_local_scalar_dense", "resize_", "is_set_to"}
PLAIN |= {"_has_compatible_shallow_copy_type"}
# They read a kernel's result on the host, or compile a kernel, so only the CPU runs them.
CPU_ONLY = ("nonzero", "masked_select", "bincount", "_unique", "unique_", "repeat_interleave", "equal", "multinomial")
CPU_ONLY += ("histc", "linalg_", "_linalg_", "_fft", "erfinv", "lgamma", "digamma", "logaddexp", "xlogy")
CPU_ONLY += ("index_put", "_index_put", "embedding_dense_backward")
DRAWING = threading.RLock()


def is_cuda(value):
    return isinstance(value, torch.Tensor) and value.is_cuda


def on_host(tensor):
    """A CPU alias of a tensor."""
    if not is_cuda(tensor):
        return tensor
    storage = tensor.untyped_storage()
    if not tensor.numel() or not storage.data_ptr():
        return torch.empty(tensor.shape, dtype=tensor.dtype, device="cpu")
    host = torch._C._construct_storage_from_data_pointer(storage.data_ptr(), torch.device("cpu"), storage.nbytes())
    alias = torch.empty(0, dtype=tensor.dtype, device="cpu")
    return alias.set_(host, tensor.storage_offset(), tensor.shape, tensor.stride())


def compute(op, device, copies, args, kwargs):
    """The result of the CPU's kernel, which writes to `copies` in place of the arguments with those ids."""

    def to_cpu(value):
        if isinstance(value, torch.device):
            return torch.device("cpu")
        return None if isinstance(value, torch.Generator) else copies.get(id(value), on_host(value))

    generator = next((one for one in tree_leaves((args, kwargs)) if isinstance(one, torch.Generator)), None)
    args, kwargs = tree_map(to_cpu, (args, kwargs))
    name = op.overloadpacket.__name__
    if torch.Tag.nondeterministic_seeded in op.tags:
        index = torch.cuda.current_device() if device.index is None else device.index
        state = (generator or torch.cuda.default_generators[index]).get_state()
        with DRAWING, torch.random.fork_rng(devices=[]):
            torch.default_generator.manual_seed(hash(tuple(state.tolist())) % 2**63)
            return op(*args, **kwargs)
    # Only CUDA's softmax converts 16-bit values.
    if name.endswith("_softmax") and args[2:] == (True,):
        return op(args[0].float(), args[1], False)
    if name.endswith("_softmax_backward_data"):
        return op(*args[:3], args[0].dtype)
    return op(*args, **kwargs)


class CpuValues(TorchDispatchMode):
    @classmethod
    def _should_skip_dynamo(cls):
        return False

    @classmethod
    def ignore_compile_internals(cls):
        return True

    def __torch_dispatch__(self, op, types, args=(), kwargs=None):
        kwargs = kwargs or {}
        name = op.overloadpacket.__name__
        places = [one.device if is_cuda(one) else one for one in tree_leaves((args, kwargs))]
        device = next((one for one in places if isinstance(one, torch.device) and one.type == "cuda"), None)
        is_plain = op.is_view or torch.Tag.inplace_view in op.tags or name in PLAIN or "empty" in name
        if device is None or is_plain or op.namespace != "aten":
            return op(*args, **kwargs)

        if name in ("copy_", "_to_copy"):
            values = tree_map_only(torch.Tensor, lambda one: on_host(one).clone(), args[name == "copy_"])
            result = op(*args, **kwargs)
            on_host(result).copy_(values)
            return result

        schema = op._schema.arguments
        given = dict(zip((one.name for one in schema), args, strict=False)) | kwargs
        outputs = [one.name for one in schema if one.is_write or one.name in ("running_mean", "running_var")]
        written = list(filter(is_cuda, tree_leaves([given.get(one) for one in outputs])))
        copies = {id(one): on_host(one).clone() for one in written}
        expected = compute(op, device, copies, args, kwargs)

        has_mask = name == "index" and any(is_cuda(one) and one.dtype == torch.bool for one in args[1])
        if has_mask or name.startswith(CPU_ONLY):
            originals = {id(copies[id(one)]): one for one in written}
            result = tree_map_only(
                torch.Tensor, lambda one: originals.get(id(one), torch.empty_like(one, device=device)), expected
            )
        else:
            result = op(*args, **kwargs)
        targets = [*written, *tree_leaves(result)]
        sources = [*(copies[id(one)] for one in written), *tree_leaves(expected)]
        for target, source in zip(targets, sources, strict=False):
            if is_cuda(target) and source is not None and target.shape == source.shape:
                on_host(target).copy_(source)
        return result


def start_thread(thread, start=threading.Thread._bootstrap_inner):
    with CpuValues():
        start(thread)


torch.backends.cudnn.enabled = False
for kernel in ("flash", "mem_efficient", "cudnn"):
    getattr(torch.backends.cuda, f"enable_{kernel}_sdp")(False)
# A dispatch mode holds in one thread.
CpuValues().__enter__()
threading.Thread._bootstrap_inner = start_thread
