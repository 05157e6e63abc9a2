"""In a file of `--code`, a hook's name is that hook; a definition that may have it by chance is refused."""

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
GAN_SETTINGS = SETTINGS.replace("classifier: {name: logistic}", "model: {name: mlp}")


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


@pytest.mark.parametrize(
    ("plain", "more"),
    [
        (DATA, "from torch import nn as metrics, optim as optimiser"),
        (CLASSIFIER, "model = nn.Linear(4, 4)"),
        (CLASSIFIER + LOSS, "def at_sync(point):\n    loss = 1\n    print(loss)"),
    ],
)
def test_a_name_that_is_no_hook_changes_nothing(plain, more, use, caplog):
    expected = trained(use(plain))
    assert trained(use(plain + more)) == expected and "is not used" not in caplog.text


@pytest.mark.costly(in_ci=3)
@pytest.mark.parametrize(
    ("more", "name"),
    [
        (LOOP, "loss"),
        ("model = classifier()\noptimiser = torch.optim.SGD(model.parameters())", "optimiser"),
        ("def optimiser(net, rate): ...", "optimiser"),
        ("loss = nn.CrossEntropyLoss", "loss"),
        ("def loss(a, b, c): ...", "loss"),
        ("def loss(y_true, y_pred): ...", "loss"),
        ("def loss(a, b): return 1.0\ndef at_sync(point): loss(1, 2)", "loss"),
        ("globals()['loss'] = nn.CrossEntropyLoss()", "loss"),
        ("def metrics(model, loader): ...", "metrics"),
        ("metrics = {'dice': abs}", "metrics"),
        ("def collate_fn(items): ...", "collate_fn"),
        ("loss = metrics = 1", "loss"),
    ],
)
def test_a_helper_with_a_hooks_name_is_refused_with_the_list_that_leaves_it_out(more, name, use):
    with pytest.raises(UsageError, match=f"^--code my.py: {name} ") as refusal:
        use(CLASSIFIER + more)
    listed = str(refusal.value).rpartition("--code my.py")[2]
    assert trained(use(CLASSIFIER + more, listed)) == trained(use(CLASSIFIER))


@pytest.mark.parametrize(
    ("text", "message"),
    [
        (DATA + MODEL, "model has no loss"),
        (DATA + "model, loss = 'resnet', 'mse'", "model cannot be used"),
        (CLASSIFIER + "def metrics(outputs, targets): return 0.5", "numbers by name"),
        (DATA + "def generator_loss(logits): ...\ndef discriminator_loss(real, fake): ...", r"generator_loss\(gan\)"),
    ],
)
def test_a_definition_that_cannot_be_its_hook_is_refused(text, message, use):
    settings = GAN_SETTINGS if "generator_loss" in text else SETTINGS
    with pytest.raises(UsageError, match=message):
        trained(use(text, settings=settings))


@pytest.mark.slow
@pytest.mark.costly(in_ci=3)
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


def test_a_hook_that_other_code_uses_too_is_confirmed_by_the_list(use):
    text = CLASSIFIER + LOSS + "if __name__ == '__main__':\n    loss(classifier()(X), 0)"
    with pytest.raises(UsageError, match="to confirm it") as refusal:
        use(text)
    use(text, str(refusal.value).partition("pass --code my.py")[2].partition(";")[0])
    assert user_code.optional_part("loss") is not None


def test_a_module_stays_a_module_for_the_workers_of_another_mode(use):
    text = CLASSIFIER + ALGORITHM + "from torch import nn as metrics"
    use(text)
    listed = code_option.for_workers("my.py", degan.settings.load("a.yaml"))
    assert trained(use(text, listed.removeprefix("my.py"))) == trained(use(CLASSIFIER))


def test_a_loss_beside_a_built_in_gan_is_named(use, caplog, tmp_path):
    use(DATA + LOSS, settings=GAN_SETTINGS)
    assert "my.py: loss is not used; a GAN" in caplog.text
    with pytest.raises(UsageError, match="loss= is for a model or a classifier"):
        degan.train("smoke", loss=tasks.loss, out=tmp_path / "run")


def test_an_unusable_argument_of_train_is_refused(use, tmp_path):
    use(CLASSIFIER)
    with pytest.raises(UsageError, match="optimiser= cannot be used"):
        degan.train("a.yaml", optimiser=torch.optim.SGD(tasks.model().parameters()), out=tmp_path / "run")
    with pytest.raises(degan.UsageError, match="metrics= is a dict"):
        degan.train("a.yaml", model=tasks.model, loss=tasks.loss, metrics={"mae": abs}, out=tmp_path / "run")


def test_a_run_that_has_passed_over_the_optimiser_resumes_with_it(use, tmp_path, caplog):
    before, checkpoints = tasks.train(build_setup(use(CLASSIFIER), 0), 2), Checkpoints(tmp_path / "saved", keep=1)
    checkpoints.save(before.checkpoint(2, ({}, {})))
    resumed = build_setup(use(CLASSIFIER + "optimiser = torch.optim.AdamW"), 0)
    resumed.restore(checkpoints.load(2))
    assert torch.equal(tasks.weights(resumed), tasks.weights(before)) and "begins again" in caplog.text


def test_the_only_required_parameter_gets_the_part_beside_a_root_with_a_default():
    assert user_code.DatasetFactory(lambda which, root="mine": (which, root))() == [("train", "mine"), ("test", "mine")]


@pytest.mark.parametrize("function", [lambda root: root, lambda root, part: root])
def test_a_required_root_that_is_not_set_is_refused(function):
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
