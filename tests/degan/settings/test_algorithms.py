"""The settings of an algorithm, read from the text of its class."""

import pytest

import degan.settings
from degan.algorithms import Fraction, OnGraph
from degan.errors import SettingsError, UsageError
from degan.library.dpsgd import DPSGD
from degan.modes.gossip import Gossip
from degan.settings import algorithms

SMALL = {"name": "small", "peers": 4, "data": {"name": "digits"}, "classifier": {"name": "mlp", "image_size": 8}}
HEAD = "from degan.algorithms import *\nfrom typing import Literal, Optional\n"


@pytest.fixture
def settings_of(tmp_path):
    """The settings of an algorithm in the given text, with the values of its block `mode`."""

    def read(text: str, name: str = "mine", **values):
        (tmp_path / "my.py").write_text(text)
        own = algorithms.settings_in_file(tmp_path / "my.py")
        return degan.settings.build({**SMALL, "mode": {"name": name, **values}}, own=own).mode

    return read


def test_an_algorithm_has_settings_of_its_own_and_those_of_its_base(settings_of):
    text = f"""{HEAD}
class Mine(OnGraph):
    beta: Fraction = 0.9
    kind: Literal["a", "b"] | None = None
    other: Optional[int] = None
    sizes: tuple[int, ...] = (1, 2)
    names: list[str] = ["x"]
    rate: Rate
    local_steps = 100
    graph = {{"kind": "epidemic", "degree": 2}}
    _idle: object = None
    NOTES = "no setting"

    def step(self):
        pass
"""
    mode = settings_of(text, rate=3, beta=0.5)
    assert (mode.algorithm, mode.is_own, mode.__struct_config__.tag) == ("Mine", True, "mine")
    assert (mode.beta, mode.kind, mode.sizes, mode.names, mode.rate) == (0.5, None, (1, 2), ["x"], 3.0)
    assert (mode.local_steps, mode.graph.degree, mode.slack) == (100, 2, 0)
    assert not hasattr(mode, "_idle") and not hasattr(mode, "NOTES")
    with pytest.raises(SettingsError, match=r"^mode.rate: missing$"):
        settings_of(text)
    with pytest.raises(SettingsError, match="mode.bta: unknown key; did you mean 'beta'"):
        settings_of(text, rate=3, bta=0.5)
    with pytest.raises(SettingsError, match=r"mode.beta: expected number < 1.0, got 2"):
        settings_of(text, rate=3, beta=2)


@pytest.mark.parametrize(
    ("base", "mode"),
    [("Algorithm", "local"), ("OnAll", "partial_exchange"), ("OnGraph", "gossip"), ("OnRounds", "federated")],
)
def test_each_base_has_the_settings_of_one_mode(base, mode, settings_of):
    own = settings_of(f"import degan.algorithms as da\nclass Mine(da.{base}): ...")
    built_in = degan.settings.build({**SMALL, "mode": {"name": mode}}).mode
    assert isinstance(own, type(built_in)) and set(own.__struct_fields__) == {
        *built_in.__struct_fields__,
        "derives_from",
    }
    assert built_in.algorithm == type(built_in).__name__ and not built_in.is_own


def test_what_an_algorithm_exchanges_with_all_follows_from_its_method(settings_of):
    text = HEAD + "class Mine(OnAll):\n    def step(self): self.apply(self.combine(self.gradient()))\n"
    text += "class Other(Mine):\n    def step(self): self.model = self.agree(self.model)\n"
    text += "class Third(Other): ..."
    exchanged = {name: settings_of(text, name).exchange for name in ("mine", "other", "third")}
    assert exchanged == {"mine": "gradients", "other": "parameters", "third": "parameters"}
    with pytest.raises(SettingsError, match="mode.exchange: unknown value 'parameters'; known: gradients"):
        settings_of(text, exchange="parameters")


@pytest.mark.slow
def test_the_chain_of_bases_goes_through_other_files(settings_of, tmp_path):
    (tmp_path / "others.py").write_text(f"{HEAD}class Base(OnRounds):\n    beta: Fraction = 0.1\n    local_steps = 7")
    (tmp_path / "all_of_it.py").write_text("from others import *")
    (tmp_path / "zoo").mkdir()
    (tmp_path / "zoo" / "__init__.py").write_text("from .animals import Base")
    (tmp_path / "zoo" / "animals.py").write_text("from others import Base")
    for head, base in [
        ("from others import Base", "Base"),
        ("from others import Base as Mine", "Mine"),
        ("import others", "others.Base"),
        ("import others as o", "o.Base"),
        ("from all_of_it import *", "Base"),
        ("from zoo import Base", "Base"),
        ("import zoo.animals", "zoo.animals.Base"),
        ("from zoo import animals as a", "a.Base"),
        ("try:\n    from others import Base\nexcept ImportError:\n    raise", "Base"),
    ]:
        mode = settings_of(f"{head}\nclass Mixed: ...\nclass Mine(Mixed, {base}):\n    beta = 0.2")
        assert (mode.beta, mode.local_steps) == (0.2, 7), head
    assert settings_of("from others import Base as Mine").algorithm == "Mine"
    of_mode = settings_of("from degan.modes.gossip import Gossip\nclass Mine(Gossip): ...")
    assert of_mode.graph == degan.settings.build({**SMALL, "mode": {"name": "gossip"}}).mode.graph


@pytest.mark.parametrize(
    "text",
    [
        "import degan\nclass DiLoCo(degan.algorithms.OnGraph): ...",
        "from degan.library.diloco import DiLoCo\nclass DiLoCo(DiLoCo): ...",
    ],
)
def test_an_own_algorithm_takes_the_place_of_one_of_the_library(text, settings_of):
    for name in ("diloco", "DiLoCo", "di_lo_co"):
        assert settings_of(text, name).is_own
    assert not degan.settings.build({**SMALL, "mode": {"name": "DiLoCo"}}).mode.is_own


@pytest.mark.parametrize("name", ["my_algorithm", "MyAlgorithm", "myalgorithm", "MY_ALGORITHM"])
def test_a_name_has_many_spellings(name, settings_of):
    mode = settings_of(f"{HEAD}class MyAlgorithm(OnGraph): ...", name)
    assert mode.__struct_config__.tag == "my_algorithm"
    assert degan.settings.build({**SMALL, "mode": {"name": "PartialExchange"}}).mode.algorithm == "PartialExchange"


@pytest.mark.parametrize(
    ("line", "message"),
    [
        ("beta: Fraction = 2", "Mine.beta: expected number < 1.0, got 2"),
        ("beta: Fraktion = 0.5", "Mine.beta: Fraktion is not a valid type for a setting; known: Literal, Fraction, "),
        ("beta: int | list[int] | tuple[int] = 0", "is not a valid type for a setting"),
        ("beta: Fraction = 1 - x", "Mine.beta: its default is 1 - x; write a plain value"),
        ("model: float = 1.0", "Mine.model: the base class already uses this name"),
        ("check: bool = True", "Mine.check: the base class already uses this name"),
        ("name: str = 'x'", "Mine.name: the base class already uses this name"),
        ("slack: int = 1", "Mine.slack: slack is a setting already; give it another default without a type: slack = "),
        ("slack = -1", "Mine.slack: expected whole number >= 0, got -1"),
        ("graph = {'kind': 'rign'}", "Mine.graph.kind: unknown graph 'rign'; did you mean 'ring'"),
    ],
)
def test_a_setting_that_does_not_fit_is_one_line_with_its_place(line, message, settings_of):
    with pytest.raises(UsageError, match="my.py, line 4: ") as caught:
        settings_of(f"{HEAD}class Mine(OnGraph):\n    {line}")
    assert message in str(caught.value) and "\n" not in str(caught.value)


STEP = "def step(self): self.train()\n"


@pytest.mark.parametrize(
    ("text", "message"),
    [
        (
            "class Mine(OnGraph):\n def step(self): self.exchagne()",
            "4: Mine.exchagne: there is no such attribute; did you",
        ),
        (
            "class Mine(OnGraph):\n def step(self): self.modell",
            "4: Mine.modell: there is no such attribute; did you mean model",
        ),
        (
            "class Mine(OnRounds):\n def anwser(self, asked): ...",
            "4: Mine.anwser: nothing reads this name; did you mean answer",
        ),
        (
            "class Mine(OnRounds):\n local_step = 9",
            "4: Mine.local_step: nothing reads this name; did you mean local_steps",
        ),
        (
            "class Mine(OnRounds):\n local_step: int = 9",
            "4: Mine.local_step: nothing reads this name; did you mean local_",
        ),
        ("class Mine(OnGraph):\n def noise(self): ...", "4: Mine.noise: a setting has this name; choose another one"),
        ("class Mine(OnGraph):\n def start(self): self.weights = 1", "4: Mine.weights: this is a setting"),
        ("class Mine(OnGraph):\n slack = local_steps = 5", "4: Mine.slack: is a setting; give each setting a line"),
        (f"class Mine:\n {STEP}", "3: Mine: derives from nothing; write class Mine(OnGraph), or"),
        (
            "class Mine(OnGraph): ...\nclass Mine(OnRounds): ...",
            "4: Mine: another class has the same name, in line 3",
        ),
        ("class AB(OnGraph): ...\nclass A_B(OnRounds): ...", "4: A_B: the name ab is taken"),
        ("class Gossip(OnGraph): ...", "3: Gossip: the name gossip is taken"),
    ],
)
def test_a_certain_mistake_is_one_line_with_its_place(text, message, settings_of):
    with pytest.raises(UsageError) as caught:
        settings_of(HEAD + text)
    assert f"my.py, line {message}" in str(caught.value) and "\n" not in str(caught.value)


@pytest.mark.parametrize(
    "text",
    [
        "class Mine(OnGraph):\n def start(self): self.modell = 1\n def step(self): self.modell",
        "class Mine(OnGraph):\n def step(self): setattr(self, 'a', 1); self.b",
        "class Mine(OnGraph):\n def step(self): print(self.__class__, self._training, self.slack, self.t)",
        "from elsewhere import Mixin\nclass Mine(Mixin, OnGraph):\n def step(self): self.unseen",
        "class Base(OnGraph):\n def step(self): self.inner()\nclass Mine(Base):\n def inner(self): ...",
        f"class Mixin:\n {STEP}class Mine(Mixin, OnGraph): ...",
        "class Other:\n def step(self): self.count = 1\nclass Mine(OnGraph): ...",
        "class Mine(OnGraph):\n def step(self):\n  class Net:\n   def go(self): self.conv",
        "class Mine(OnGraph):\n @staticmethod\n def inner(other): other.conv",
        "def changed(one): one.beta = 1\nclass Mine(OnGraph):\n def step(self): changed(self); self.beta",
    ],
)
def test_there_are_no_false_alarms(text, settings_of):
    assert settings_of(HEAD + text).algorithm == "Mine"


@pytest.mark.slow
def test_an_algorithm_passes_through_the_settings(tmp_path):
    code = tmp_path / "my.py"
    code.write_text(f"{HEAD}class MyOwn(OnGraph):\n    beta: Fraction = 0.9\nclass Other(OnRounds): ...")
    words = ["mode.name=MyOwn", "mode.beta=0.5", "peers=3"]
    experiment = degan.settings.load("digits-gossip", words, code=str(code))
    assert experiment.mode.beta == 0.5
    # The settings that both have stay; the others go.
    assert experiment.mode.local_steps == degan.settings.load("digits-gossip").mode.local_steps
    assert degan.settings.changed(experiment, seed=2).mode == experiment.mode
    (tmp_path / "again.yaml").write_text(degan.settings.dump(experiment))
    again = degan.settings.load(tmp_path / "again.yaml", code=str(code))
    assert (
        degan.settings.agreed(again) == degan.settings.agreed(experiment)
        and degan.settings.agreed(again)["mode.beta"] == 0.5
    )
    with pytest.raises(SettingsError, match="unknown mode 'myown2'; did you mean 'my_own'"):
        degan.settings.load("digits-gossip", ["mode.name=myown2"], code=str(code))


@pytest.mark.slow
def test_settings_are_read_again_without_the_code(tmp_path):
    code = tmp_path / "my.py"
    code.write_text(f"{HEAD}class Mine(OnGraph):\n    beta: Fraction = 0.9\n    sizes: list[int] = [1, 2]")
    experiment = degan.settings.load("digits-gossip", ["mode.name=mine", "mode.beta=0.5"], code=str(code))
    (tmp_path / "stored.yaml").write_text(degan.settings.dump(experiment))
    code.unlink()
    stored = degan.settings.load(tmp_path / "stored.yaml", is_start=False)
    assert (stored.mode.beta, stored.mode.sizes, stored.mode.slack, stored.mode.is_own) == (0.5, [1, 2], 0, True)
    assert degan.settings.agreed(stored) == degan.settings.agreed(experiment) and degan.settings.dump(
        stored
    ) == degan.settings.dump(experiment)
    assert degan.settings.changed(stored, seed=7).mode.beta == 0.5
    # Another mode has none of its settings.
    assert degan.settings.load(tmp_path / "stored.yaml", ["mode.name=gossip"]).mode.algorithm == "Gossip"


def test_every_algorithm_of_the_library_has_settings():
    for tag in algorithms.library_names():
        gan = {"classifier": None, "model": {"name": "mlp"}} if tag == "mixture" else {}
        mode = degan.settings.build({**SMALL, **gan, "mode": {"name": tag}}).mode
        assert (mode.__struct_config__.tag, mode.is_own) == (tag, False)
        assert algorithms.plain(mode.algorithm) == algorithms.plain(tag)


def test_an_algorithm_that_takes_the_place_of_a_mode_has_its_own_defaults(tmp_path):
    """The graph of the file was for another mode; that of Epidemic Learning is the algorithm."""
    named = "mode.name=epidemic_learning"
    assert degan.settings.load("digits-gossip").mode.graph.degree == 4
    assert degan.settings.load("digits-gossip", [named]).mode.graph.__struct_config__.tag == "epidemic"
    assert degan.settings.load("digits-gossip", [named, "mode.graph.degree=3"]).mode.graph.degree == 3
    choco = degan.settings.load("digits-gossip", ["mode.name=choco", "mode.share.fraction=0.3"]).mode
    assert (choco.share.fraction, choco.share.step_size, choco.graph.degree) == (0.3, 0.2, 4)
    with pytest.raises(SettingsError, match="unknown mode 'nosuch'"):
        degan.settings.load("digits-gossip", ["mode={name: nosuch}", "mode.graph.degree=3"])
    own = degan.settings.load("digits-gossip", [named, "mode.graph={kind: ring}", "mode.local_steps=7"])
    # The same name once more changes nothing.
    (tmp_path / "again.yaml").write_text(degan.settings.dump(own))
    assert degan.settings.load(tmp_path / "again.yaml", [named]).mode == own.mode
    assert (own.mode.graph.__struct_config__.tag, own.mode.local_steps) == ("ring", 7)


@pytest.mark.slow
def test_the_settings_of_a_class_of_this_process():
    class Mine(OnGraph):
        beta: Fraction = 0.5

    assert algorithms.class_settings(Mine)["mine"]().beta == 0.5
    # One that comes with degan has its own name there.
    assert {*algorithms.class_settings(DPSGD), *algorithms.class_settings(Gossip)} == {"dpsgd", "gossip"}
    with pytest.raises(UsageError, match="algorithm: expected a class of your own, not an object of Mine"):
        algorithms.class_settings(Mine())
    with pytest.raises(UsageError, match="test_algorithms.py, line [0-9]+: NoAlgorithm: .*degan.algorithms"):
        algorithms.class_settings(NoAlgorithm)


class NoAlgorithm: ...
