"""The names in README and the pages exist: files, links, commands, tests, settings, packages, functions."""

import functools
import importlib
import importlib.util
import re
from pathlib import Path

import pytest
import yaml

from docs import generate
from launch.commands import COMMANDS

ROOT = Path(__file__).parent.parent.parent
PAGES = sorted((ROOT / "docs").rglob("*.md"))
TEXTS = [ROOT / name for name in ("README.md", "CONTRIBUTING.md", "CHANGELOG.md", "benchmarks/README.md")] + PAGES
BENCHMARK_PAGES = sorted(str(path.relative_to(ROOT)) for path in ROOT.glob("benchmarks/*/README.md"))
TEXTS += [ROOT / name for name in BENCHMARK_PAGES]
# The history names things of earlier versions.
OF_TODAY = [path for path in TEXTS if path.name != "CHANGELOG.md"]
ARCHITECTURE = ROOT / "docs" / "architecture.md"


@functools.cache
def text(path: Path) -> str:
    return path.read_text(encoding="utf-8")


def found(pattern: str, paths: list[Path] = OF_TODAY) -> list[tuple[Path, str]]:
    """Each match in the pages, with its page; there is at least one."""
    matches = [(path, match) for path in paths for match in re.findall(pattern, text(path), re.MULTILINE)]
    assert matches, f"no page has {pattern}"
    return matches


# --- README ------------------------------------------------------------------------------------


def test_the_readme_names_the_first_commands_and_the_manual():
    commands = ("make demo", "make test", "pip install", "degan new", "degan local", "degan hosts", "degan join")
    for words in (*commands, "degan generate", "(docs/index.md)"):
        assert words in text(ROOT / "README.md"), words


def test_the_page_of_modes_names_every_mode():
    modes = [block for block in generate.settings_blocks() if re.fullmatch(r"mode\.\w+", block.path)]
    assert len(modes) >= 4
    for block in modes:
        assert re.search(rf"(\({block.struct.tag}\.md|#{block.struct.tag})\)", text(ROOT / "docs/modes/index.md"))


def test_the_navigation_has_every_page():
    assert {path.name for path in PAGES} >= {"tutorial.md", "settings.md", "architecture.md"}
    listed = found(r"^ +- .*: (\S+\.md)$", [ROOT / "mkdocs.yml"])
    assert sorted(ROOT / "docs" / name for _, name in listed) == PAGES


# --- named things exist ------------------------------------------------------------------------


@pytest.mark.slow
def test_links_point_at_existing_files():
    """The strict build of the site sees links between pages, but neither README's links nor those of images in it."""
    for path, target in found(r"\]\((?!https?://)([^)\s]+)\)", TEXTS):
        file, _, anchor = target.partition("#")
        linked = (path.parent / file).resolve() if file else path
        assert linked.is_file() and (not anchor or anchor in anchors(linked)), f"{path}: {target}"


def test_pages_that_the_source_names_exist():
    folders = ("degan", "launch", "peers", "config", "examples", "benchmarks")
    sources = [path for name in folders for path in (ROOT / name).rglob("*") if path.suffix in (".py", ".yaml")]
    assert [(path, page) for path, page in found(r"docs/[\w/-]+\.md", sources) if ROOT / page not in PAGES] == []


def anchors(path: Path) -> set[str]:
    """The anchors of a page's headings."""
    return {generate.anchor(heading) for heading in re.findall(r"^#+ (.*)$", text(path), re.MULTILINE)}


def test_modules_that_are_run_can_be_run():
    for path, module in found(r"python -m ([\w.]+)"):
        spec = importlib.util.find_spec(module)
        assert spec is not None, f"{path}: {module}"
        if spec.submodule_search_locations is not None:
            assert importlib.util.find_spec(f"{module}.__main__") is not None, f"{path}: {module}"


def test_commands_of_the_launcher_exist():
    named = found(r"`degan ([a-z]\w*)")
    assert [(path, name) for path, name in named if name not in (*COMMANDS, "help")] == []


def test_make_targets_exist():
    known = re.findall(r"^([\w-]+):", text(ROOT / "Makefile"), re.MULTILINE)
    named = found(r"(?:^|`)make ([\w-]+)", TEXTS)
    assert [(path, name) for path, name in named if name not in known] == []


@pytest.mark.parametrize(
    "pattern",
    [
        r"`((?:peers|degan|config|launch|tests|docs|benchmarks)/[\w./-]*\w)(?:::\w+)?`",
        r"python ([\w/]+\.py)",
        r"config/experiments/[\w-]+\.yaml",
    ],
    ids=["sources", "scripts", "experiments"],
)
def test_files_that_are_named_exist(pattern):
    for path, name in found(pattern):
        # A module may be named without its suffix.
        assert (ROOT / name).exists() or (ROOT / f"{name}.py").exists(), f"{path}: {name}"


def test_the_page_of_commands_names_every_current_experiment():
    section = text(ROOT / "docs" / "commands.md").partition("\n## Experiments\n")[2].partition("\n## ")[0]
    rows = re.findall(r"^\| (`.*`) \| .*\|$", section, re.MULTILINE)
    named = {name for row in rows for name in re.findall(r"`(\w[\w-]*)`", row)}
    assert named == {path.stem for path in (ROOT / "config" / "experiments").glob("*.yaml")}


def test_the_manual_shows_every_command():
    assert set(COMMANDS) - {name for _, name in found(r"(?:^|`)degan (\w+)", PAGES)} == set()


def test_the_options_on_the_page_of_commands_exist():
    page = text(ROOT / "docs" / "commands.md")
    sources = [path.read_text(encoding="utf-8") for name in ("launch", "degan") for path in (ROOT / name).rglob("*.py")]
    options = set(re.findall(r"--[a-z][a-z-]+", page)) - {"--help"}
    assert {"--out", "--takeover", "--quiet"} <= options
    for option in options:
        assert any(f'"{option}"' in source for source in sources), option


def test_settings_that_are_set_exist():
    """The names in `--set mode.slack=2` and `bus.min_peers` are settings of some kind."""
    known = {re.sub(KINDS, "", name) for name in generate.settings()}
    with_kinds = {re.sub(KINDS, "", f"{block.path}.") for block in generate.settings_blocks() if block.struct.tag}
    known |= {name[:-1] for name in with_kinds} | {f"{name}kind" for name in with_kinds if name.count(".") > 1}
    known |= {"mode.name", "model.name", "a.b", "model.safetensors"}
    # The custom algorithm of own-algorithm.md declares this one; the test of the blocks runs it.
    known.add("mode.beta")
    named = found(r"--set ([a-z_.]+)=") + found(r"`((?:mode|bus|run|data|model|security)\.[a-z_.]+[a-z])")
    assert [(path, name) for path, name in named if re.sub(KINDS, "", name) not in known] == []


KINDS = "|".join(
    re.escape(f".{block.struct.tag}") + r"(?=\.)" for block in generate.settings_blocks() if block.struct.tag
)


def test_every_promise_has_a_test():
    """tests/test_readme.py checks that the listed tests exist."""
    promised = [name for _, name in found(r"^\*\*(P\d)\.\*\*", [ROOT / "docs" / "reliability.md"])]
    tested = [name for _, name in found(r"^# (P\d): .*\ntests/", [ROOT / "tests" / "promises.txt"])]
    assert promised == tested == [f"P{number}" for number in range(1, 8)]


def test_every_fault_of_the_table_has_its_scenario():
    from tests.chaos.table import scenarios

    rows = re.findall(r"^\| (\d+) \|", text(ROOT / "tests" / "chaos" / "README.md"), re.MULTILINE)
    assert {int(row) for row in rows} == {scenario.number for scenario in scenarios()}


@pytest.mark.parametrize("page", ["docs/results.md", *BENCHMARK_PAGES])
def test_every_table_of_results_has_a_command(page):
    """The command that made a table stands before the next table or heading of the same level."""
    measured = text(ROOT / page)
    sections = re.split(r"^## ", measured, flags=re.MULTILINE)[1:]
    assert len(sections) >= (2 if page in BENCHMARK_PAGES else 4)
    for section in sections:
        for after in re.split(r"^\|(?: ---)+.*$", section, flags=re.MULTILINE)[1:]:
            assert re.search(r"^```sh\n[^`]*^(python|degan) ", after, re.MULTILINE), section.splitlines()[0]


# --- architecture ------------------------------------------------------------------------------


def test_the_tree_has_every_package_and_no_other():
    tree = text(ARCHITECTURE).partition("\n## Layout\n")[2].partition("\n## ")[0]
    named, top = set(), ""
    for indent, name in re.findall(r"^(  )?(\w+)/", tree, re.MULTILINE):
        top = top if indent else name
        named.add(f"{top}/{name}" if indent else name)
    folders = [path.parent for name in ("peers", "degan", "launch") for path in (ROOT / name).glob("*/*.py")]
    assert {str(folder.relative_to(ROOT)) for folder in folders} <= named
    assert [name for name in named if not (ROOT / name).is_dir()] == []


HOPS = re.findall(r"`([a-z_.]+:[A-Za-z_.]+)`", text(ARCHITECTURE) + text(ROOT / "docs" / "gradient.md"))


def test_both_walks_are_long_enough_to_be_walked():
    assert len(HOPS) >= 15


@pytest.mark.parametrize("hop", sorted(set(HOPS) - {"module:Class.method"}))
def test_every_hop_of_the_walks_exists(hop):
    module, _, names = hop.partition(":")
    functools.reduce(getattr, names.split("."), importlib.import_module(module))


# --- version and site --------------------------------------------------------------------------


def test_the_version_is_one():
    version = re.search(r"^version = (.*)$", text(ROOT / "setup.cfg"), re.MULTILINE)[1]
    assert yaml.safe_load(text(ROOT / "CITATION.cff"))["version"] == version
    assert f"## {version}" in text(ROOT / "CHANGELOG.md")


def test_the_site_is_built_strictly():
    """MkDocs counts no warning with `--quiet`, and `--strict` reports no dead link."""
    builds = re.findall(r"mkdocs build.*", text(ROOT / "Makefile"))
    assert builds == ["mkdocs build --strict"]
    assert "$(MAKE) docs" in text(ROOT / "Makefile").partition("\ncheck:")[2].partition("\n\n")[0]


def test_nothing_is_fetched_for_the_site():
    site = yaml.safe_load(text(ROOT / "mkdocs.yml"))
    assert site["theme"]["font"] is False
    assert "extra_javascript" not in site
    for path in PAGES:
        assert "<script" not in text(path) and "](http" not in text(path), path
