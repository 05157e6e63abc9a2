"""The forms in which degan is distributed, each installed into a fresh environment."""

import os
import shutil
import subprocess
import sys
import sysconfig
import zipfile
from collections.abc import Callable
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
# The folder with the `sitecustomize` of the tests' processes, and the PYTHONPATH for one that needs the checkout.
STARTUP = ROOT / "tests" / "support" / "startup"
CHECKOUT_PATH = f"{ROOT}{os.pathsep}{STARTUP}"
BACKEND = "import sys, setuptools.build_meta as backend; print(getattr(backend, sys.argv[1])(sys.argv[2]))"


def clean(**environment: str) -> dict[str, str]:
    """The environment of a user who has no checkout."""
    inherited = {name: value for name, value in os.environ.items() if name != "PYTHONSAFEPATH"}
    return inherited | {"PYTHONPATH": str(STARTUP)} | environment


def run(*words: object, cwd: Path) -> str:
    """The output of a command that has ended well."""
    done = subprocess.run([*map(str, words)], cwd=cwd, capture_output=True, text=True, env=clean())
    assert done.returncode == 0, f"{words}: {done.stdout}{done.stderr}"
    return done.stdout + done.stderr


def _copy_sources(home: Path) -> Path:
    tree = home / "tree"
    for name in ("config", "degan", "docs", "examples", "launch", "peers"):
        shutil.copytree(ROOT / name, tree / name, symlinks=True, ignore=shutil.ignore_patterns("__pycache__"))
    for name in ("setup.cfg", "pyproject.toml", "README.md", "LICENSE", ".gitignore"):
        shutil.copy(ROOT / name, tree)
    return tree


def git_url(home: Path) -> str:
    """The URL of a repository with the checkout's sources, committed or not."""
    tree = _copy_sources(home)
    author = ("-c", "user.name=test", "-c", "user.email=test@example.org", "-c", "commit.gpgsign=false")
    for words in (("init",), ("add", "."), (*author, "commit", "--message", "sources")):
        run("git", *words, cwd=tree)
    return f"git+{tree.as_uri()}"


def sdist(home: Path) -> Path:
    run(sys.executable, "-c", BACKEND, "build_sdist", home, cwd=_copy_sources(home))
    (archive,) = home.glob("*.tar.gz")
    return archive


def wheel(home: Path) -> Path:
    """The wheel, built from the source archive."""
    shutil.unpack_archive(sdist(home), home / "unpacked")
    (source,) = (home / "unpacked").iterdir()
    run(sys.executable, "-c", BACKEND, "build_wheel", home, cwd=source)
    (file,) = home.glob("*.whl")
    names = zipfile.ZipFile(file).namelist()
    assert any(name.endswith("LICENSE") for name in names) and "peers/py.typed" in names
    assert "config/experiments/demo.yaml" in names and not any(name.startswith("tests/") for name in names)
    return file


def install(home: Path, form: Callable[[Path], Path | str] = wheel) -> Path:
    """The folder of commands of an environment with degan; the other packages are those of this environment."""
    home.mkdir(exist_ok=True)
    run(sys.executable, "-m", "venv", "--without-pip", home / "env", cwd=home)
    python = home / "env" / "bin" / "python"
    where = run(python, "-c", "import sysconfig; print(sysconfig.get_path('purelib'))", cwd=home).strip()
    # A plain path does not bring the editable degan of this environment with it.
    Path(where, "others.pth").write_text(sysconfig.get_path("purelib"))
    offline = ("--no-deps", "--no-index", "--no-build-isolation", "--no-cache-dir", "--ignore-installed")
    run(python, "-m", "pip", "install", "-q", "--no-compile", *offline, form(home), cwd=home)
    shutil.rmtree(home / "tree")
    return python.parent
