"""`python -m degan.COMMAND` and `import degan.COMMAND`, which have no files."""

import importlib
import runpy
import sys

import pytest

from degan.utils.command_modules import TARGETS
from launch.commands import import_command


@pytest.mark.parametrize("module", TARGETS)
def test_a_module_is_its_command(module, monkeypatch, capsys):
    name = module.removeprefix("degan.")
    assert importlib.import_module(module).main is import_command(name)

    monkeypatch.delitem(sys.modules, module)
    monkeypatch.setattr(sys, "argv", ["", "--help"])
    with pytest.raises(SystemExit) as ended:
        runpy.run_module(module, run_name="__main__", alter_sys=True)
    assert ended.value.code == 0 and capsys.readouterr().out.startswith(f"usage: degan {name}")
