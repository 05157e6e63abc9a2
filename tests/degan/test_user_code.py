"""Own networks and data: their shapes are tried before anything starts, and an error is shown with its own lines."""

import functools
import random
import sys
import types

import numpy as np
import pytest
import torch
from PIL import Image
from torch import nn
from torch.utils.data import TensorDataset

import config
import degan.settings
from degan import models, user_code
from degan.errors import UsageError
from degan.models.custom import build_classifier
from degan.settings import code_option
from degan.settings.schema.models import OwnModel
from tests.support.pictures import own_record, own_source

SHAPE = (1, 4, 4)


@pytest.fixture(autouse=True)
def nothing_stays():
    yield
    user_code.give({})


def generator(inputs=8, shape=SHAPE):
    return nn.Sequential(nn.Linear(inputs, int(np.prod(shape))), nn.Unflatten(1, shape))


def discriminator(outputs=1):
    return nn.Sequential(nn.Flatten(), nn.LazyLinear(outputs))


def built(**parts):
    user_code.give({"generator": generator, "discriminator": discriminator, **parts})
    return models.build(OwnModel(latent=8), SHAPE)


class Silent(nn.Linear):
    def __init__(self):
        super().__init__(8, 4)

    def train(self, mode=True):
        super().train(mode)


def test_own_networks_keep_the_contract_of_all_pairs():
    made, critic = built()
    assert made.latent == 8 and made(torch.randn(3, 8)).shape == (3, *SHAPE)
    # A last axis of one value is left out, and a lazy layer has its shape.
    assert critic(torch.zeros(3, *SHAPE)).shape == (3,)
    assert made.training and critic.training


def test_a_module_starts_with_its_weights_and_a_function_with_new_ones():
    first = generator()
    made, _ = built(generator=first)
    assert torch.equal(made[0].weight, first[0].weight) and made is not first
    assert not torch.equal(built()[0][0].weight, built()[0][0].weight)


@pytest.mark.parametrize(
    ("parts", "line"),
    [
        ({"generator": lambda: generator(9)}, "your generator takes 9 latents, and model.latent is 8; set it to 9"),
        ({"generator": lambda: generator(8, (1, 5, 5))}, r"gives 2 x 1 x 5 x 5 for 2 x 8; expected 2 x 1 x 4 x 4"),
        (
            {"discriminator": lambda: discriminator(3).append(nn.Flatten(0))},
            r"discriminator gives 6 for .*; expected 2 ",
        ),
        ({"generator": lambda: 5}, "your generator gives a int; expected a torch.nn.Module"),
        ({"discriminator": lambda: nn.Flatten(0)}, "your discriminator gives 32"),
        ({"discriminator": lambda: nn.LSTM(4, 1)}, "your discriminator"),
        ({"generator": lambda: 1 / 0}, "your generator fails: ZeroDivisionError"),
        ({"generator": Silent}, "your generator has a method `train`"),
        ({"generator": lambda: generator().requires_grad_(False)}, "your generator has no parameter to train"),
    ],
)
def test_networks_that_do_not_fit(parts, line):
    with pytest.raises(UsageError, match=line):
        built(**parts)


def test_a_classifier_has_a_logit_for_each_class():
    user_code.give({"classifier": lambda: discriminator(3)})
    assert build_classifier(SHAPE, 3)(torch.zeros(2, *SHAPE)).shape == (2, 3)
    with pytest.raises(UsageError, match="gives 2 x 3 .* expected 2 x 4"):
        build_classifier(SHAPE, 4)


def test_without_the_code_its_file_is_asked_for():
    with pytest.raises(
        UsageError, match="model.name: own needs your function generator; give its file with --code FILE"
    ):
        models.build(OwnModel(), SHAPE)


# --- a file -----------------------------------------------------------------------------------------


def test_an_error_at_import_is_shown_with_its_own_lines_only(tmp_path):
    (tmp_path / "mine.py").write_text("def broken():\n    return {}['key']\n\nbroken()\n")
    with pytest.raises(UsageError) as caught:
        user_code.use(str(tmp_path / "mine.py"))
    first, *lines = str(caught.value).splitlines()
    assert first == f"--code {tmp_path}/mine.py fails: KeyError: 'key'"
    files = [line.split('"')[1] for line in lines if line.strip().startswith("File")]
    assert files == [str(tmp_path / "mine.py")] * 2 and lines[-1] == "KeyError: 'key'"


def test_a_file_imports_its_neighbours_also_those_with_the_names_of_our_packages(tmp_path, monkeypatch):
    monkeypatch.setitem(sys.modules, "config", config)
    monkeypatch.setattr(sys, "path", list(sys.path))
    (tmp_path / "config.py").write_text("LATENT = 7\n")
    (tmp_path / "more.py").write_text("import config\nSIZE = config.LATENT + 1\n")
    (tmp_path / "mine.py").write_text(
        "import config, more\ndef dataset():\n    import config, late\n    return [config.LATENT, more.SIZE, late.X]\n"
    )
    (tmp_path / "late.py").write_text("X = 3\n")
    user_code.use(str(tmp_path / "mine.py"))
    assert user_code.part("dataset", "")() == [[7, 8, 3]]
    assert sys.modules["config"].LATENT == 7 and user_code.code_metadata()["code (sha256)"]


@pytest.mark.parametrize(
    "code",
    [
        "from nets import *",
        "from nets import generator, discriminator as d\ndiscriminator = d",
        "import nets as classifier\nfrom inner.more import *\ngenerator = nets = None",
        "try:\n    from absent import generator\nexcept ImportError:\n    generator = discriminator = 1",
        "with open(__file__) as dataset: ...\nfor classifier in 1, 2:\n    at_sync = [generator for generator in '']",
        "table = {}\ngenerator = None\ntable[generator] = dataset = (classifier := 5)",
        "def generator(): ...\nif __name__ == '__main__':\n    dataset = 5",
    ],
)
def test_the_parts_read_from_a_file_are_those_that_it_has(code, tmp_path):
    (tmp_path / "nets.py").write_text("from others import *\ndef generator(): ...\n")
    (tmp_path / "others.py").write_text("from nets import *\ndef discriminator(): ...\n")
    (tmp_path / "inner").mkdir()
    (tmp_path / "inner" / "more.py").write_text("from others import *\nfrom .last import *")
    (tmp_path / "inner" / "last.py").write_text("dataset = 5")
    (tmp_path / "mine.py").write_text(code)
    user_code.use(str(tmp_path / "mine.py"))
    assert code_option.hooks_in(str(tmp_path / "mine.py")) == user_code._Process.code.parts.keys()


@pytest.mark.parametrize(
    ("code", "line"),
    [
        ("from torch.utils.data import dataset", "dataset is a module; import it under another name"),
        ("import sys\nsys.exit()", "mine.py fails: SystemExit"),
        (
            "import degan\ndegan.train('demo')",
            "the workers import your file, and it trains again: put `if __name__ == ",
        ),
        ("dataset = lambda root, size: 5", "your dataset needs size, and degan gives it the root and the part alone"),
    ],
)
def test_files_that_do_not_fit(code, line, tmp_path):
    (tmp_path / "mine.py").write_text(code)
    with pytest.raises(UsageError, match=line):
        user_code.use(str(tmp_path / "mine.py"))


def test_a_part_that_the_settings_cannot_know_of_is_refused_unless_they_ask_for_it(tmp_path):
    (tmp_path / "mine.py").write_text("at_sync = print\nglobals()['dataset'] = 5\n")
    user_code.use(str(tmp_path / "mine.py"))
    with pytest.raises(UsageError, match="from MODULE import dataset"):
        user_code.check_used(degan.settings.load("demo"))
    user_code.check_used(degan.settings.load("demo", ["data.name=own"]))
    with pytest.raises(UsageError, match="the file has no G"):
        user_code.use(f"{tmp_path}/mine.py:generator=G")


# --- random numbers ---------------------------------------------------------------------------------


def drawn() -> list[float]:
    return [torch.rand(()).item(), np.random.rand(), random.random()]


def test_a_split_by_a_new_generator_of_numpy_is_one_split():
    def dataset(part):
        order = np.random.default_rng().permutation(20)
        noise = np.random.default_rng().random(), np.random.default_rng().random()
        assert noise[0] != noise[1]
        return TensorDataset(torch.tensor(order[:15] if part == "train" else order[15:])[:, None].float())

    user_code.give({"dataset": dataset})
    parts = [own_source(part).take(range(size)) for part, size in (("train", 15), ("test", 5))]
    assert sorted(torch.cat(parts).flatten().tolist()) == list(range(20))
    assert np.random.default_rng().random() != np.random.default_rng().random()


def test_all_functions_draw_the_same_numbers_again_and_leave_the_generators_alone(tmp_path):
    (tmp_path / "mine.py").write_text(f"from {__name__} import drawn\nTOP = drawn()\n")
    seen = []

    def dataset(part):
        seen.append(drawn())
        return TensorDataset(torch.zeros(20, 5))

    user_code.give({"dataset": dataset})
    for generator in (torch.manual_seed, np.random.seed, random.seed):
        generator(5)
    first = drawn()
    for generator in (torch.manual_seed, np.random.seed, random.seed):
        generator(5)
    own_source("train")
    user_code.use(str(tmp_path / "mine.py"))
    assert drawn() == first
    assert seen[0] == seen[1] == sys.modules[user_code.MODULE].TOP


def test_networks_draw_from_the_seed_of_the_experiment_and_else_the_same_numbers():
    seen = []

    def noting(part):
        def network():
            seen.append(drawn())
            return part()

        return network

    for seed in (3, 3, 4):
        torch.manual_seed(seed)
        np.random.seed(seed)
        built(generator=noting(generator), discriminator=noting(discriminator))
    torch.manual_seed(3)
    assert seen[0][0] == torch.rand(()).item()
    assert seen[:2] == seen[2:4] and seen[4][0] != seen[0][0]
    assert {tuple(numbers[1:]) for numbers in seen} == {tuple(seen[0][1:])}


# --- data -------------------------------------------------------------------------------------------


class Pictures:
    """Ten grey pictures of Pillow, with labels."""

    classes = ("even", "odd")

    def __init__(self, **wrong):
        self.wrong = wrong

    def __len__(self):
        return 10

    def __getitem__(self, number):
        if number == self.wrong.get("at"):
            return self.wrong["item"]
        return Image.new("L", (4, 4), 25 * number), number % 2


def test_pictures_become_minus_one_to_one_and_a_tenth_is_held_out():
    user_code.give({"dataset": Pictures()})
    found, train, test = own_record(), own_source("train"), own_source("test")
    assert (len(train), len(test), train.sample_shape, train.classes) == (8, 2, SHAPE, ("even", "odd"))
    assert sum(found.train) == 8 and found.channels == 1 and not found.warnings
    seen = sorted(float(x[0, 0, 0]) for source in (train, test) for x in source.take(range(len(source))))
    assert seen == pytest.approx([25 * k / 127.5 - 1 for k in range(10)])
    assert set(train.batch([0, 1, 2, 3]).labels.tolist()) <= {0, 1}


def test_vectors_without_labels_are_one_class():
    user_code.give({"dataset": (TensorDataset(torch.randn(6, 5)), TensorDataset(torch.randn(3, 5)))})
    train = own_source("train")
    assert (train.sample_shape, train.classes, own_record().parts) == ((5,), ("0",), "your own")


def test_a_function_of_the_part_gives_both():
    sizes = {"train": 6, "test": 3}
    user_code.give({"dataset": lambda part: TensorDataset(torch.randn(sizes[part], 5))})
    assert [len(own_source(part)) for part in sizes] == [6, 3]


class Rooted:
    """A data set with a folder; `part` is not among its own parameters."""

    def __init__(self, root="/data", *, size=4):
        self.given = root, size


def hidden(function):
    def call(*arguments, **named):
        return function(*arguments, **named)

    return call


def having(helper):
    return lambda: helper("/mine")


@pytest.mark.parametrize(
    ("given", "expected"),
    [
        (Rooted, ("/data", 4)),
        (functools.partial(Rooted, "/mine"), ("/mine", 4)),
        (lambda *arguments, **named: Rooted(*arguments, **named), ("/data", 4)),
        (hidden(lambda: Rooted("/mine")), ("/mine", 4)),
        (lambda root="/data", part="test": Rooted(root, size=part), ("/data", "train")),
        (lambda train: Rooted(train), (True, 4)),
        (lambda root="/data", *, is_train: Rooted(root, size=is_train), ("/data", True)),
        (having(lambda name: Rooted(name)), ("/mine", 4)),
        (lambda root="/data", *, part: Rooted(root, size=part), ("/data", "train")),
        (lambda which, size=8: Rooted(which, size=size), ("train", 8)),
        (lambda which, /: Rooted(which), ("train", 4)),
        (lambda *, which: Rooted(which), ("train", 4)),
        (hidden(lambda which: Rooted(which)), ("train", 4)),
        (functools.wraps(lambda which: 0)(lambda *arguments: Rooted(*arguments)), ("train", 4)),
        (functools.partial(lambda root, part: Rooted(root, size=part), "/mine"), ("/mine", "train")),
        (functools.partial(lambda root, part: Rooted(root, size=part), root="/mine"), ("/mine", "train")),
        (types.SimpleNamespace(open=Rooted).open, ("/data", 4)),
    ],
)
def test_the_part_goes_to_its_parameter_and_never_to_a_default(given, expected):
    user_code.give({"dataset": given})
    made = user_code.part("dataset", "")()
    assert made[0].given == expected
    assert len(made) == (2 if {"train", True} & {*expected} else 1)


def test_a_parameter_called_train_is_false_for_testing():
    user_code.give({"dataset": lambda train: ["training"] if train else ["testing"]})
    assert user_code.part("dataset", "")() == [["training"], ["testing"]]


def test_values_from_zero_to_one_are_told():
    user_code.give({"dataset": TensorDataset(torch.rand(20, 1, 4, 4))})
    (line,) = own_record().warnings
    assert "a generator's are from -1 to 1" in line


@pytest.mark.parametrize(
    ("item", "line"),
    [
        ((Image.new("L", (5, 4)), 0), "sample 3 is 1 x 4 x 5, but the first one is 1 x 4 x 4"),
        ((torch.zeros(2, 4, 4), 0), "sample 3 is 2 x 4 x 4, but the first one is 1 x 4 x 4"),
        ((torch.full(SHAPE, np.nan), 0), "sample 3 has values that are not finite"),
        (("a cat", 0), "sample 3 cannot be used: a str is not a tensor, array or image"),
        ((torch.zeros(SHAPE), 2), "has the label 2, but its classes are 0 to 1"),
        ((torch.zeros(SHAPE), -1), "has the label -1, but its classes are 0 to 1"),
        ((torch.zeros(SHAPE), 0.5), "sample 3 has the label 0.5; expected a class's number"),
        ((torch.zeros(SHAPE), "cat"), "sample 3 cannot be used: "),
        ((torch.zeros(2, *SHAPE), 0), "sample 3 cannot be used: it is 2 x 1 x 4 x 4"),
        ((torch.zeros(()), 0), "sample 3 cannot be used: it is a single value"),
    ],
)
def test_samples_that_do_not_fit(item, line):
    given = Pictures(at=3, item=item)
    user_code.give({"dataset": (given, Pictures())})
    with pytest.raises(UsageError, match=line):
        own_source("train")


def test_a_sample_that_changes_its_shape_later_is_one_line():
    given = Pictures()
    user_code.give({"dataset": (given, Pictures())})
    source = own_source("train")
    given.wrong = {"at": 3, "item": (torch.zeros(1, 9, 9), 0)}
    with pytest.raises(UsageError, match="sample 3 is 1 x 9 x 9, but the first one is 1 x 4 x 4"):
        source.take([3])


@pytest.mark.parametrize("given", [lambda: 5, lambda: iter([1, 2])])
def test_data_without_numbered_samples(given):
    user_code.give({"dataset": given})
    with pytest.raises(UsageError, match="your dataset"):
        own_source("train")


CARELESS = """
import argparse, torch
options = argparse.ArgumentParser()
options.add_argument("--size", type=int, default=8)
options = options.parse_args()
torch.set_grad_enabled(False)
torch.set_default_dtype(torch.float64)
def classifier():
    return torch.nn.Linear(options.size, 2)
"""


def test_a_file_with_its_own_command_line_and_settings_of_torch_is_as_in_python(tmp_path, monkeypatch):
    (tmp_path / "my.py").write_text(CARELESS)
    monkeypatch.setattr(sys, "argv", ["degan", "--config", "file"])
    user_code.use(str(tmp_path / "my.py"))
    assert sys.argv[1] == "--config"
    assert torch.is_grad_enabled() and torch.get_default_dtype() == torch.float32
    assert user_code.made("classifier", "").weight.shape == (2, 8)
    with pytest.raises(UsageError, match='SystemExit: 2; .*`if __name__ == "__m'):
        user_code.use(f"{tmp_path / 'my.py'}:classifier=classifier")


def test_a_file_that_changes_the_folder_is_refused(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "my.py").write_text("import os\nos.chdir('/')\ndef dataset():\n    return []\n")
    with pytest.raises(UsageError, match="changes the folder"):
        user_code.use("my.py")


def test_a_callback_leaves_the_settings_of_torch_as_they_were():
    user_code.call("at_sync", torch.set_grad_enabled, False)
    user_code.call("at_sync", torch.set_default_dtype, torch.float64)
    assert torch.is_grad_enabled() and torch.get_default_dtype() == torch.float32


def test_the_class_of_an_algorithm_is_that_of_the_code(tmp_path):
    (tmp_path / "my.py").write_text("from degan.algorithms import OnGraph\nclass Mine(OnGraph): ...")
    settings = degan.settings.load("digits-gossip", ["mode.name=mine"], code=str(tmp_path / "my.py"))
    with pytest.raises(UsageError, match="mode.name: mine is an algorithm of your own; give its file with --code"):
        user_code.algorithm(settings.mode)
    user_code.use(str(tmp_path / "my.py"))
    assert user_code.algorithm(settings.mode).__name__ == "Mine"
    (tmp_path / "my.py").write_text("at_sync = print")
    user_code.use(str(tmp_path / "my.py"))
    with pytest.raises(UsageError, match=r"my.py has no class of this name"):
        user_code.algorithm(settings.mode)


def test_the_text_of_an_algorithm_is_kept_with_the_files_that_it_imports(tmp_path):
    (tmp_path / "my.py").write_text("from base import Base\nclass Mine(Base): ...")
    (tmp_path / "base.py").write_text("from degan.algorithms import OnGraph\nclass Base(OnGraph): ...")
    settings = degan.settings.load("digits-gossip", code=str(tmp_path / "my.py"))
    user_code.use(str(tmp_path / "my.py"))
    user_code.keep(settings.mode, tmp_path / "code")
    assert {path.name for path in (tmp_path / "code").iterdir()} == {"my.py", "base.py"}
    again = degan.settings.load("digits-gossip", code=str(tmp_path / "code" / "my.py"))
    assert degan.settings.agreed(again) == degan.settings.agreed(settings)
