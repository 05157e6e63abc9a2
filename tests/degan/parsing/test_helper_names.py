"""A file of `--code` that has the name of a task's part by chance runs as it did in 0.1.0, with a warning."""

from __future__ import annotations

import sys

import pytest
import torch

import degan
import degan.settings
from degan import user_code
from degan.assemble import build_setup
from degan.errors import UsageError
from degan.settings import code_option
from degan.storage.artifacts.checkpoints import Checkpoints
from tests.support import tasks

TOP = "import torch\nfrom torch import nn\nX = torch.linspace(-1, 1, 160).view(40, 4).sin()\n"
DATA = "def dataset(): return X, torch.arange(40) % 2\n"
CLASSIFIER = DATA + "def classifier(): return nn.Linear(4, 2)\n"
ALGORITHM = "from degan.algorithms import OnAll\nclass Mine(OnAll):\n    def step(self): self.train()\n"
MODEL = "def model(): return nn.Linear(4, 2)\n"
LOSS = "def loss(outputs, targets): return nn.functional.cross_entropy(outputs, targets)\n"
LOOP = "model = nn.Linear(4, 4)\nfor _ in range(2):\n    loss = model(X).sum()\n    loss.backward()\n"
STEP = "class Net(nn.Linear):\n    def training_step(self, batch): return self(batch[0]).sum()\n"
SETTINGS = "name: a\npeers: 1\nmode: {name: local}\ndata: {name: own, batch_size: 8}\nclassifier: {name: logistic}"


@pytest.fixture
def use(tmp_path, monkeypatch):
    """Runs a file as a worker does, and gives its settings."""

    def of(text, listed="", settings=SETTINGS):
        (tmp_path / "my.py").write_text(TOP + text)
        (tmp_path / "a.yaml").write_text(settings)
        found = degan.settings.load(tmp_path / "a.yaml", code=f"my.py{listed}")
        user_code.use(f"my.py{listed}")
        user_code.check_used(found)
        return found

    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "path", list(sys.path))
    yield of
    user_code.give({})


def trained(settings):
    setup = tasks.train(build_setup(settings, 0), 2)
    return tasks.weights(setup).tolist(), [one.name for one in setup.learner.measure(setup.evaluator.evaluate)]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("plain", "more", "named"),
    [
        (DATA, MODEL, "model"),
        (DATA, "model = nn.Linear(4, 4)", "model"),
        (DATA, "model, loss = 'resnet', 'mse'", "model"),
        (DATA, LOOP, "model"),
        (DATA, "model = nn.Linear(4, 4)\nloss = model(X).sum()\nloss.backward()", "model"),
        (DATA, MODEL + LOSS + "def at_sync(point): loss(model()(X), 0)", "model"),
        (DATA, STEP + "model = Net(4, 4)\nread = dataset\ndef dataset(): return model and read()", "model"),
        (DATA + ALGORITHM, MODEL, "model"),
        (DATA, "from torch import nn as metrics, optim as optimiser, utils as model", ""),
        (CLASSIFIER, LOOP, ""),
        (CLASSIFIER, "model = classifier()\noptimiser = torch.optim.SGD(model.parameters())", "optimiser"),
        (CLASSIFIER, "optimizer = torch.optim.SGD(classifier().parameters())", "optimizer"),
        (CLASSIFIER, "def optimiser(net, rate): ...", "optimiser"),
        (CLASSIFIER, "loss = nn.CrossEntropyLoss", "loss"),
        (CLASSIFIER, "def loss(a, b, c): ...", "loss"),
        (CLASSIFIER, "def loss(y_true, y_pred): ...", "loss"),
        (CLASSIFIER, "def loss(a, b): return 1.0\ndef at_sync(point): loss(1, 2)", "loss"),
        (CLASSIFIER, "def metrics(model, loader): ...", "metrics"),
        (CLASSIFIER, "def metrics(outputs, targets): return 0.5, 0.5", "metrics"),
        (CLASSIFIER, "def metrics(outputs, targets): raise ValueError('expected labels')", "metrics"),
        (CLASSIFIER, "def metrics(folder): ...\ndef at_sync(point): metrics(point.folder)", ""),
        (CLASSIFIER, "def collate_fn(items): ...", "collate_fn"),
    ],
)
def test_a_helper_changes_nothing_and_is_named_once(plain, more, named, use, caplog):
    expected = trained(use(plain))
    assert trained(use(plain + more)) == expected
    assert [line.split()[1] for line in caplog.messages if " is not used" in line] == named.split()


@pytest.mark.slow
@pytest.mark.parametrize(
    "text",
    [
        MODEL + LOSS,
        "model, loss = nn.Linear(4, 2), nn.CrossEntropyLoss()",
        MODEL + "loss = nn.CrossEntropyLoss()\nprint(loss)",
        MODEL + LOSS + "def at_sync(point):\n    model = loss = 1\n    print(model, loss)",
        MODEL + "def loss(net, batch): return net(batch[0]).sum()\ndef at_sync(point): loss(model(), [X])",
        STEP + "def model(): return Net(4, 2)",
        "from task_nets.lit import Net\nmodel = Net(4, 2)\nfor one in model.parameters(): one.data.zero_()",
    ],
)
def test_a_model_with_its_loss_is_a_task(text, use, tmp_path, caplog):
    (tmp_path / "task_nets").mkdir()
    (tmp_path / "task_nets" / "lit.py").write_text(TOP + STEP)
    assert len(trained(use(DATA + text))[1]) == 1 and "is not used" not in caplog.text


@pytest.mark.parametrize("text", [DATA + MODEL, CLASSIFIER])
def test_the_list_in_the_warning_makes_the_helper_count(text, use, caplog):
    text += LOSS + "def at_sync(point): loss(model()(X), 0)"
    use(text)
    assert user_code.optional_part("loss") is None
    settings = use(text, caplog.messages[-1].partition("--code my.py")[2])
    assert build_setup(settings, 0).learner.losses == ("train_loss",)


def test_a_part_that_other_code_uses_too_is_named_with_the_list_that_decides(use, caplog):
    use(CLASSIFIER + LOSS)
    assert not caplog.text
    text = CLASSIFIER + LOSS + "if __name__ == '__main__':\n    loss(classifier()(X), 0)"
    use(text)
    (line,) = caplog.messages
    listed = line.partition("--code my.py")[2].partition(", ")[0]
    use(text, listed)
    assert user_code.optional_part("loss") is not None and len(caplog.messages) == 1
    use(text, listed.replace("loss=loss,", ""))
    assert user_code.optional_part("loss") is None


def test_variables_stay_variables_for_the_workers_of_another_mode(use):
    text = CLASSIFIER + ALGORITHM + "from torch import nn as metrics\nloss = float(1)"
    use(text)
    listed = code_option.for_workers("my.py", degan.settings.load("a.yaml"))
    assert trained(use(text, listed.removeprefix("my.py"))) == trained(use(CLASSIFIER))


def test_a_loss_beside_a_built_in_gan_is_named(use, caplog, tmp_path):
    use(DATA + LOSS, settings=SETTINGS.replace("classifier: {name: logistic}", "model: {name: mlp}"))
    assert "my.py: loss is not used; a GAN" in caplog.text
    with pytest.raises(UsageError, match="loss= is for a model or a classifier"):
        degan.train("smoke", loss=tasks.loss, out=tmp_path / "run")


def test_what_the_user_has_named_is_refused_instead(use, tmp_path):
    settings = use(
        CLASSIFIER + "def metrics(outputs, targets): return 0.5",
        ":classifier=classifier,dataset=dataset,metrics=metrics",
    )
    with pytest.raises(UsageError, match="numbers by name"):
        trained(settings)
    with pytest.raises(UsageError, match="optimiser= cannot be used"):
        degan.train("a.yaml", optimiser=torch.optim.SGD(tasks.model().parameters()), out=tmp_path / "run")
    with pytest.raises(degan.UsageError, match="metrics= is a dict"):
        degan.train("a.yaml", model=tasks.model, loss=tasks.loss, metrics={"mae": abs}, out=tmp_path / "run")
    with pytest.raises(UsageError, match="model and loss"):
        trained(use(DATA + MODEL, settings=SETTINGS.replace("logistic", "task")))


def test_a_run_that_has_passed_over_the_optimiser_resumes_with_it(use, tmp_path, caplog):
    before, checkpoints = tasks.train(build_setup(use(CLASSIFIER), 0), 2), Checkpoints(tmp_path / "saved", keep=1)
    checkpoints.save(before.checkpoint(2, ({}, {})))
    resumed = build_setup(use(CLASSIFIER + "optimiser = torch.optim.AdamW"), 0)
    resumed.restore(checkpoints.load(2))
    assert torch.equal(tasks.weights(resumed), tasks.weights(before)) and "begins again" in caplog.text


def test_the_only_required_parameter_gets_the_part_beside_a_root_with_a_default():
    assert user_code.DatasetFactory(lambda which, root="mine": (which, root))() == [("train", "mine"), ("test", "mine")]


def test_a_required_root_that_is_not_set_gets_the_parts():
    assert user_code.DatasetFactory(lambda root: root)() == ["train", "test"]
    for function in (lambda root: {}[root], lambda root, part: root):
        with pytest.raises(UsageError, match="needs its root"):
            user_code.DatasetFactory(function)()


def test_a_classifier_whose_validation_step_needs_a_trainer_keeps_the_built_in_metrics(use, caplog):
    text = DATA + STEP + "    def validation_step(self, batch): self.trainer\nclassifier = Net(4, 2)"
    assert "accuracy" in trained(use(text))[1] and "validation_step fails" in caplog.text


@pytest.mark.slow
def test_a_run_that_has_passed_over_the_loss_resumes_with_its_one_hot_labels_as_classes(use):
    def train(steps, **more):
        settings = {"peers": 1, "mode": {"name": "local"}, "run": {"steps": steps}}
        data = tasks.INPUTS, torch.eye(2)[torch.arange(120) % 2]
        return degan.train(settings, classifier=torch.nn.Linear(4, 2), data=data, out="run", worker=0, **more)

    train(1)
    lines = train(2, loss=torch.nn.CrossEntropyLoss(), resume=True).metrics()
    assert (2, "accuracy") in [(line["step"], line["metric"]) for line in lines]
