"""Rules for all source files: docstrings, no unpickling, evaluation or shell, and where devices are handled."""

import ast
import re
import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).parent.parent
PACKAGES = ("config", "peers", "degan", "launch")
FILES = sorted(path for package in PACKAGES for path in (ROOT / package).rglob("*.py"))


@pytest.mark.slow
def test_the_launcher_the_settings_and_the_reports_load_no_torch():
    """The import contracts do not see what a third-party package imports."""
    modules = "launch, launch.local.run, config, peers.exchange.exchange, degan.cli.report"
    code = f"import {modules}, sys; sys.exit('torch' in sys.modules)"
    assert subprocess.run([sys.executable, "-c", code], cwd=ROOT, timeout=100).returncode == 0


@pytest.mark.slow
def test_every_file_has_a_docstring():
    files = [*FILES, *(ROOT / "tests").rglob("*.py"), *(ROOT / "docs").rglob("*.py")]
    texts = {str(path.relative_to(ROOT)): path.read_text(encoding="utf-8") for path in files}
    others = {name: text for name, text in texts.items() if text.strip() and not re.match(r'"""[^"\s]', text)}
    assert [name for name, text in others.items() if not ast.get_docstring(ast.parse(text))] == []


def called(node: ast.Call) -> str:
    parts, at = [], node.func
    while isinstance(at, ast.Attribute):
        parts.append(at.attr)
        at = at.value
    # In `model.to(device).eval()` the call is a method of a returned object, and not the builtin.
    parts.append(at.id if isinstance(at, ast.Name) else "?")
    return ".".join(reversed(parts))


# The modules and calls that run given code: whole modules, and calls by the end of their dotted name.
MODULES = ("pickle", "cPickle", "marshal", "shelve", "dill", "cloudpickle", "joblib", "jsonpickle")
CALLS = (
    *("eval", "exec", "compile", "__import__", "os.system", "os.popen", "torch.hub.load", "torch.jit.load"),
    *("yaml.load", "yaml.load_all", "yaml.full_load", "yaml.full_load_all", "yaml.unsafe_load", "yaml.unsafe_load_all"),
    *("subprocess.getoutput", "subprocess.getstatusoutput", "torch.export.load"),
)
# These names hide the call, which has to be visible with its arguments.
BY_NAME_ONLY = tuple(call.rpartition(".")[::2] for call in (*CALLS, "torch.load") if "." in call)


def banned(source: str) -> list[str]:
    """The forbidden imports and calls of a file."""
    found = []
    for node in ast.walk(ast.parse(source)):
        if isinstance(node, ast.Import | ast.ImportFrom):
            module = getattr(node, "module", None) or ""
            for name in [alias.name for alias in node.names] + [module]:
                if name.split(".")[0] in MODULES:
                    found.append(name)
            found += [f"{module}.{a.name}" for a in node.names if (module, a.name) in BY_NAME_ONLY]
        if isinstance(node, ast.Call):
            name = called(node)
            constants = {word.arg: getattr(word.value, "value", ...) for word in node.keywords}
            if name in CALLS or (name == "torch.load" and constants.get("weights_only") is not True):
                found.append(name)
            # Only a constant False is allowed.
            found += [word for word in ("shell", "allow_pickle") if constants.get(word, False) is not False]
        if isinstance(node, ast.Attribute) and node.attr in ("UnsafeLoader", "FullLoader", "unsafe_load"):
            found.append(node.attr)
        if isinstance(node, ast.Global):
            found.append("a module global")
    return found


@pytest.mark.slow
def test_nothing_is_unpickled_evaluated_or_loaded_unsafely():
    """P6: no code from the wire or from a file."""
    found = {str(path.relative_to(ROOT)): banned(path.read_text(encoding="utf-8")) for path in FILES}
    # That file wraps a script's own `pickle.dump` and `pickle.load`, and has no other use of the module.
    saves = "degan/features/script/files/model_saves.py"
    lines = [line.strip() for line in (ROOT / saves).read_text(encoding="utf-8").splitlines() if "pickle" in line]
    assert lines == ["import pickle", '(pickle, "dump", 1, "file"),', '(pickle, "load", 0, "file"),']
    assert found.pop(saves) == ["pickle"]
    # The first loads only the bytes that it has just made; the second trusts only a known digest.
    assert found.pop("degan/trained/exported_program.py") == ["torch.export.load"]
    assert found.pop("degan/models/state_dict_file.py") == ["torch.load"]
    assert {name: calls for name, calls in found.items() if calls} == {}


@pytest.mark.parametrize(
    "source",
    [
        *("import pickle", "from pickle import loads", "import os, marshal", "import shelve as s", "import dill"),
        *("eval('1')", "exec(x)", "__import__('os')", "os.system('x')", "yaml.load(x)", "yaml.full_load(x)"),
        *("yaml.load_all(x, yaml.Loader)", "y = yaml.UnsafeLoader", "from yaml import load", "from os import system"),
        *("torch.load(f)", "torch.load(f, weights_only=False)", "torch.load(f, weights_only=flag)"),
        *("subprocess.run(c, shell=True)", "subprocess.run(c, shell=flag)", "np.load(f, allow_pickle=True)"),
        *("from torch import load", "torch.hub.load('a', 'b')", "def f():\n    global x"),
    ],
)
def test_forbidden_code_is_found(source):
    assert banned(source)


def test_similar_code_is_not_found():
    allowed = (
        "model.to(device).eval(); torch.load(f, weights_only=True); subprocess.run(c, shell=False); yaml.safe_load(x)"
    )
    assert banned(allowed) == []


SEQUENCES = ast.JoinedStr | ast.List | ast.Tuple | ast.ListComp
BOOLEAN_NAME = re.compile(r"(?:.*\.)?_?(?:(?:is|has|can|may)_\w+|bool|any|all|isinstance|startswith|endswith)")


def is_boolean(node: ast.expr) -> bool:
    if isinstance(node, ast.BoolOp):
        return any(map(is_boolean, node.values))
    if isinstance(node, ast.Name | ast.Attribute | ast.Call):
        return bool(BOOLEAN_NAME.fullmatch(ast.unparse(node.func if isinstance(node, ast.Call) else node)))
    return isinstance(node, ast.Compare) or isinstance(getattr(node, "op", None), ast.Not)


def products_with_booleans(source: str) -> list[str]:
    """The literal strings, lists and tuples that are multiplied by what is visibly a boolean."""
    return [
        ast.unparse(node)
        for node in ast.walk(ast.parse(source))
        if isinstance(node, ast.BinOp) and isinstance(node.op, ast.Mult)
        for one, other in ((node.left, node.right), (node.right, node.left))
        if (isinstance(one, SEQUENCES) or isinstance(getattr(one, "value", None), str | bytes)) and is_boolean(other)
    ]


@pytest.mark.slow
def test_no_string_or_list_is_multiplied_by_a_boolean():
    found = {str(path.relative_to(ROOT)): products_with_booleans(path.read_text("utf-8")) for path in FILES}
    assert {name: products for name, products in found.items() if products} == {}


@pytest.mark.parametrize(
    "source", ["'s' * (n > 1)", "[a] * bool(b)", "(a,) * b.is_set", "(not a) * f'{b}'", "[a] * (b and has_c(d))"]
)
def test_a_product_with_a_boolean_is_found(source):
    assert products_with_booleans(source) and not products_with_booleans("[0] * count, ' ' * len(a), mask * (a > 0)")


TRANSFERS, DEVICE_BACKEND = "degan/training/device/transfers.py", "degan/utils/device_backend.py"
# The examples are user code.
DEVICE_FILES = [path for path in FILES if path.is_relative_to(ROOT / "degan") and "example_files" not in path.parts]
# An argument of `to` that is not visibly a device or a type may be a tensor, which gives both.
DEVICE_OR_TYPE = re.compile(r"device|dtype|cpu|'meta'|^torch\.\w+$", re.IGNORECASE)
DRIVER_QUESTIONS = ("cuda.is_available", "cuda.device_count", "accelerator.is_available", "accelerator.device_count")


def unsafe_copies(source: str) -> list[str]:
    """The calls that may copy between devices without waiting, or convert the type while they copy."""
    found = []
    for node in ast.walk(ast.parse(source)):
        if not (isinstance(node, ast.Call) and isinstance(node.func, ast.Attribute)):
            continue
        method, words = node.func.attr, {word.arg: word.value for word in node.keywords}
        is_unsafe = "non_blocking" in words or method in ("pin_memory", "type_as", "cuda")
        if method == "to":
            targets = [*node.args, *(words[name] for name in ("device", "dtype") if name in words)]
            is_unsafe |= len(targets) > 1 or not all(DEVICE_OR_TYPE.search(ast.unparse(one)) for one in targets)
        if is_unsafe or (method == "copy_" and len(node.args) > 1):
            found.append(ast.unparse(node))
    return found


@pytest.mark.slow
def test_only_one_module_copies_without_waiting_or_converts_while_it_copies():
    """On MPS the first gives garbage and the second zeros."""
    found = {path.relative_to(ROOT).as_posix(): unsafe_copies(path.read_text("utf-8")) for path in DEVICE_FILES}
    assert found.pop(TRANSFERS)
    assert {name: calls for name, calls in found.items() if calls} == {}


@pytest.mark.parametrize(
    "source",
    [
        *("x.to('cpu', torch.float64)", "x.to(device, dtype=dtype)", "x.to(device=device, dtype=y.dtype)", "x.to(y)"),
        *("x.to(device, non_blocking=True)", "x.copy_(y, True)", "x.pin_memory()", "x.type_as(y)", "f(x).cuda()"),
    ],
)
def test_an_unsafe_copy_is_found(source):
    assert unsafe_copies(source)


def test_a_scripts_tensors_are_copied_only_by_transfers():
    """They have any type and device, so a plain `copy_` may convert while it copies."""
    files = [path for path in DEVICE_FILES if path.is_relative_to(ROOT / "degan/features/script")]
    assert files and [path.name for path in files if "copy_(" in path.read_text("utf-8")] == []


def test_a_plain_copy_is_not_found():
    assert unsafe_copies("x.to(y.device).to(torch.int16); x.to('cpu', copy=True); x.copy_(y); x.cpu().double()") == []


def test_only_one_module_counts_the_devices():
    """Counting may start the driver, which no fork can use afterwards."""
    texts = {path.relative_to(ROOT).as_posix(): path.read_text("utf-8") for path in DEVICE_FILES}
    asking = [name for name, text in texts.items() if any(f"torch.{one}(" in text for one in DRIVER_QUESTIONS)]
    assert asking == [DEVICE_BACKEND]


def private_uses(source: str) -> list[str]:
    """The private names that a file reads or sets on objects other than `self`, and each use of `vars`."""
    found = []
    for node in ast.walk(ast.parse(source)):
        if isinstance(node, ast.Attribute) and ast.unparse(node.value) != "self":
            found += re.findall(r"^_[a-z]\w*|^__dict__", node.attr)
        if isinstance(node, ast.Constant) and isinstance(node.value, str):
            found += re.findall(r"^_[A-Za-z]\w*$", node.value)
        if isinstance(node, ast.Call) and called(node) == "vars":
            found.append("vars")
    return found


def test_the_callback_uses_no_private_attribute_of_lightning():
    files = [path for path in FILES if path.match("features/script/lightning_*.py")]
    assert files and {path.name: found for path in files if (found := private_uses(path.read_text("utf-8")))} == {}


@pytest.mark.parametrize("source", ["a._b", "self._a._b = 1", "getattr(a, '_b')", "vars(a)", "a.__dict__"])
def test_a_private_attribute_is_found(source):
    assert private_uses(source) and not private_uses("self._a.b, type(a).__name__")
