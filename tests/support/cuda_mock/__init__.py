"""A mock CUDA runtime, over which torch's CUDA build runs in child processes on a machine without a GPU.

Device checks, autocast rules, the allocator, generators, contexts and the fork guard are torch's own. Kernels do
nothing (`runtime.c`), and `site/cpu_values.py` computes their values on the CPU. Not shown: kernels, cuDNN, NCCL,
timing and races. It uses private interfaces of torch, and was tried with 2.14 and CUDA 13 alone.

| variable | meaning |
| --- | --- |
| `MOCK_GPUS` | the number of GPUs, 1 by default; `CUDA_VISIBLE_DEVICES=MIG-0` is a slice, which NVML cannot count |
| `MOCK_DRIVER` | the driver's CUDA version, such as 12020 |
| `MOCK_CONTEXT_ERROR` | the error code of opening a context, such as 46 for a GPU that another process has taken |
"""

import os
import re
import shutil
import subprocess
import sys
from pathlib import Path
from typing import NamedTuple

import pytest
import torch

HERE = Path(__file__).parent
TIMEOUT_S = 280
CREATES = """cudaEventCreate cudaEventCreateWithFlags cudaStreamCreate cudaStreamCreateWithFlags
    cudaStreamCreateWithPriority cublasCreate_v2 cublasLtCreate cusolverDnCreate cudaGraphInstantiateWithFlags"""
SUCCEEDS = """cudaGetLastError cudaPeekAtLastError cudaLaunchKernel cudaLaunchKernelExC __cudaLaunchKernel
    cudaFuncSetAttribute cudaThreadExchangeStreamCaptureMode cudaDeviceSynchronize cudaEventDestroy cudaEventQuery
    cudaEventRecord cudaEventRecordWithFlags cudaEventSynchronize cudaStreamQuery cudaGraphLaunch
    cudaGraphDestroy cudaGraphExecDestroy
    cudaStreamWaitEvent cudaStreamDestroy cudaHostRegister cudaHostUnregister cuCtxSetCurrent nvmlInit nvmlInit_v2"""
# In place of a header that only the CUDA compiler's package has.
HOST_DEFINES = """
#define __device_builtin__
#define __host__
#define __device__
#define CUDARTAPI
#define __align__(n) __attribute__((aligned(n)))
#define __builtin_align__(n) __align__(n)
"""


def build(folder: Path) -> Path:
    """Compile the mock into a folder; returns its library. Skips the test without gcc or torch for CUDA 13."""
    package = Path(torch.__file__).parent
    headers = package.parent / "nvidia" / "cu13" / "include"
    if not (shutil.which("gcc") and (torch.version.cuda or "").startswith("13.") and headers.is_dir()):
        pytest.skip("the mock CUDA runtime needs gcc and a build of torch for CUDA 13")

    imported = subprocess.check_output(["nm", "-Du", package / "lib" / "libtorch_cuda.so"], text=True)
    blas = set(re.findall(r" U (cublas\w+)", imported)) - set(CREATES.split())
    stubs = [f"CREATES({name})" for name in CREATES.split()] + [f"SUCCEEDS({n})" for n in (*SUCCEEDS.split(), *blas)]
    (folder / "stubs.h").write_text("\n".join(stubs))
    (folder / "crt").mkdir()
    (folder / "crt" / "host_defines.h").write_text(HOST_DEFINES)

    library = folder / "libcuda.so.1"
    options = ["-w", "-shared", "-fPIC", "-DCUDA=13000", f"-I{folder}", f"-I{headers}"]
    subprocess.run(["gcc", *options, HERE / "runtime.c", "-o", library], check=True)
    (folder / "libnvidia-ml.so.1").symlink_to(library)
    return library


class Event(NamedTuple):
    """A line of the mock's log.

    Attributes:
        kind: `start` of the driver, a new `context`, or a change of the memory that is `held`.
        gpu: the GPU's number on the host, whichever are visible.
    """

    pid: int
    kind: str
    gpu: int
    held_bytes: int


class MockHost:
    """Runs Python in a folder, on a host with mock GPUs."""

    def __init__(self, library: Path, folder: Path):
        self._library = library
        self._log = folder / "cuda.log"
        self.folder = folder

    def python(self, *arguments: str, code: int = 0, **variables: object) -> str:
        """Run Python with these environment variables, and check its exit code; returns its output."""
        self._log.write_text("")
        inherited = {name: one for name, one in os.environ.items() if "CUDA" not in name}
        mock = {
            "LD_PRELOAD": self._library,
            "LD_LIBRARY_PATH": self._library.parent,
            "PYTHONPATH": os.pathsep.join(map(str, (HERE / "site", HERE.parents[2]))),
            "DISABLE_ADDMM_CUDA_LT": 1,
            "DEGAN_CACHE": self.folder / "cache",
            "MOCK_LOG": self._log,
        }
        result = subprocess.run(
            [sys.executable, *arguments],
            env=inherited | {name: str(one) for name, one in (mock | variables).items()},
            cwd=self.folder,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            timeout=TIMEOUT_S,
        )
        assert result.returncode == code, result.stdout
        return result.stdout

    def events(self) -> list[Event]:
        """What the processes of the latest command have done, in order."""
        rows = map(str.split, self._log.read_text().splitlines())
        return [Event(int(pid), kind, int(gpu), int(held)) for pid, kind, gpu, held in rows]

    def contexts(self) -> list[list[int]]:
        """For each process that has opened a context, the GPUs on which it has; sorted."""
        opened = [one for one in self.events() if one.kind == "context"]
        return sorted([one.gpu for one in opened if one.pid == pid] for pid in {one.pid for one in opened})
