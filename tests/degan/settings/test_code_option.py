"""The parts that a file of code takes over, found without running the file."""

import pytest

import degan.settings
from degan.errors import UsageError
from degan.settings import code_option

GAN = "def generator(): ...\ndef discriminator(): ...\n"


@pytest.mark.parametrize(
    ("code", "changed"),
    [
        (GAN, {"model": "own", "data": "digits"}),
        (GAN + "def dataset(): ...", {"model": "own", "data": "own"}),
        ("from nets import G as generator, D as discriminator", {"model": "own", "data": "digits"}),
        ("from nets import *", {"model": "own", "data": "digits"}),
        ("class classifier: ...", {"classifier": "own", "data": "digits"}),
        ("if True:\n    generator = discriminator = None", {"model": "own", "data": "digits"}),
        ("raise SystemExit\nat_sync: object = print", {"model": "dcgan", "data": "digits"}),
    ],
)
def test_functions_take_the_place_of_blocks(code, changed, tmp_path):
    (tmp_path / "nets.py").write_text(GAN)
    (tmp_path / "mine.py").write_text(code)
    settings = degan.settings.load("demo", code=str(tmp_path / "mine.py"))
    found = {name: getattr(settings, name) for name in ("model", "classifier", "data")}
    names = {name: getattr(one, "name", None) or one.__struct_config__.tag for name, one in found.items() if one}
    assert names == changed
    assert settings.data.batch_size == 32 and (settings.model is None or settings.model.latent == 64)


@pytest.mark.parametrize(
    ("code", "line"),
    [
        ("def generator(): ...", "a GAN needs both networks, and the function discriminator is missing"),
        (GAN + "classifier = 1", "has a GAN and a classifier"),
        ("x = 1", "defines none of generator, discriminator, classifier, model, loss"),
        ("x = 1\ndef f(:", "mine.py, line 2: not valid Python: "),
        ("x = '\0'", "not valid Python: "),
    ],
)
def test_a_file_that_does_not_fit_is_one_line(code, line, tmp_path):
    (tmp_path / "mine.py").write_text(code)
    with pytest.raises(UsageError, match=line) as caught:
        code_option.overrides(str(tmp_path / "mine.py"))
    assert "\n" not in str(caught.value)


def test_functions_may_have_other_names(tmp_path):
    (tmp_path / "mine.py").write_text("G = D = print")
    given = f"{tmp_path}/mine.py:generator=G,discriminator=D"
    assert code_option.overrides(given) == ["model.name=own", "classifier=null"]
    with pytest.raises(UsageError, match="generator, .*'maker'"):
        code_option.overrides(f"{tmp_path}/mine.py:maker=G")


def test_an_absent_file(tmp_path):
    with pytest.raises(UsageError, match="absent.py: No such file or directory"):
        code_option.overrides(str(tmp_path / "absent.py"))
    assert code_option.overrides(None) == []


ALGORITHM = "from degan.algorithms import OnGraph\nclass Mine(OnGraph): ...\n"


@pytest.mark.slow
@pytest.mark.parametrize(
    ("code", "words", "mode"),
    [
        (ALGORITHM, [], "mine"),
        (ALGORITHM, ["mode.name=gossip"], "gossip"),
        (ALGORITHM, ["mode={name: local}"], "local"),
        (ALGORITHM + "class Other(OnGraph): ...", ["mode.name=Other"], "other"),
        ("from nets import Base\nclass Mine(Base): ...", [], "mine"),
        ("from nets import Base", [], "base"),
    ],
)
def test_an_algorithm_trains_unless_another_one_is_named(code, words, mode, tmp_path):
    (tmp_path / "nets.py").write_text("from degan.algorithms import OnGraph\nclass Base(OnGraph): ...")
    (tmp_path / "my.py").write_text(code)
    given = str(tmp_path / "my.py")
    settings = degan.settings.load("digits-gossip", words, code=given)
    assert settings.mode.__struct_config__.tag == mode
    # The workers read the resolved settings, and train with the same mode.
    (tmp_path / "all.yaml").write_text(degan.settings.dump(settings))
    again = degan.settings.load(tmp_path / "all.yaml", code=code_option.for_workers(given, settings))
    assert degan.settings.agreed(again) == degan.settings.agreed(settings)


def test_of_several_algorithms_a_person_chooses(tmp_path):
    (tmp_path / "my.py").write_text(ALGORITHM + "class Other(OnGraph): ...")
    given = str(tmp_path / "my.py")
    with pytest.raises(UsageError, match="has the algorithms mine, other; choose one: --set mode.name=mine"):
        degan.settings.load("digits-gossip", code=given)
    # A list of names has all that is used.
    assert degan.settings.load("digits-gossip", code=f"{given}:algorithm=Other").mode.algorithm == "Other"


def test_workers_get_the_parts_that_their_settings_use(tmp_path):
    (tmp_path / "my.py").write_text(ALGORITHM + "at_sync = print")
    given = str(tmp_path / "my.py")
    gossip = degan.settings.load("digits-gossip", ["mode.name=gossip"], code=given)
    assert code_option.for_workers(given, gossip) == f"{given}:at_sync=at_sync"
    assert code_option.for_workers(given, degan.settings.load("digits-gossip", code=given)) == given
    (tmp_path / "my.py").write_text(ALGORITHM)
    assert code_option.for_workers(given, gossip) is None
