"""Custom models get new data through the user's own dataset and loss, or as arrays."""

import numpy as np
import pytest
import torch
from PIL import Image
from torch import nn

import degan
from degan import user_code
from degan.cli import export
from degan.errors import UsageError
from tests.degan.trained.prediction.conftest import noise
from tests.support.pictures import save

pytestmark = pytest.mark.slow

SETTINGS = {"peers": 1, "device": "cpu", "mode": {"name": "local"}, "run": {"steps": 2, "evaluate_every": 0}}
CODE = """
import csv, pathlib, numpy as np, torch
def dataset(root):
    rows = list(csv.DictReader(pathlib.Path(root).read_text().splitlines()))
    inputs = np.float32([[float(row["a"]) / 10, float(row["b"])] for row in rows])
    return inputs, np.float32([[row.get("y", "nan")] for row in rows])
def model():
    return torch.nn.Linear(2, 1)
def loss(model, batch):
    outputs = model(batch[0]%s)
    assert batch[1].isfinite().all()
    return (outputs - batch[1]).square().mean()
"""


def train(tmp_path, settings=SETTINGS, **parts):
    return degan.train(settings, **parts, out=tmp_path / "run", processes=False)


def regression(tmp_path, change=""):
    (code := tmp_path / "my.py").write_text(CODE % change)
    (tmp_path / "old.csv").write_text("a,b,y\n" + "".join(f"{n},{n % 3},{n % 5}\n" for n in range(30)))
    (tmp_path / "new.csv").write_text("b,a\n1,20\n2,-50\n0,0\n")
    parts = {}
    exec(code.read_text(), parts)
    settings = SETTINGS | {"data": {"root": str(tmp_path / "old.csv"), "batch_size": 2}}
    return train(tmp_path, settings, model=parts["model"], loss=parts["loss"], data=parts["dataset"]), code


@pytest.mark.costly(in_ci=1)
@pytest.mark.parametrize("ending", export.KINDS)
def test_a_table_without_targets_passes_the_dataset(ending, predicted, tmp_path):
    run, code = regression(tmp_path)
    inputs = np.array([[2, 1], [-5, 2], [0, 0.0]])
    expected = run.network()(torch.tensor(inputs).float()).detach().numpy()
    assert export.main([str(run.folder), "--code", str(code), "--out", str(file := tmp_path / f"m{ending}")]) == 0
    np.savez(tmp_path / "scaled.npz", x=inputs, y=np.zeros(3))
    for model in (run.folder, file):
        for words in ([tmp_path / "new.csv"], [tmp_path / "scaled.npz", "--as-samples"]):
            assert predicted(model, *words, "--code", code, out="out.npz").code == 0
            with np.load(tmp_path / "out.npz") as found:
                np.testing.assert_allclose(found["outputs"], expected, atol=1e-6)
                assert found["files"].tolist() == [f"{words[0].name}#{n}" for n in range(3)]
    assert "out.npz" in predicted(file, tmp_path / "new.csv", "--code", code).refusal

    user_code.give({})
    alone = predicted(file, tmp_path / "scaled.npz", out="out.npz")
    assert "as they are" in alone.said if ending == ".onnx" else "--code" in alone.refusal


def test_the_loss_prepares_the_inputs_also_after_another_run(tmp_path):
    run, _ = regression(tmp_path, " * 3")
    user_code.give({"model": nn.Identity, "loss": lambda model, batch: model(batch[0]), "dataset": lambda root: []})
    expected = run.network()(3 * torch.tensor([[2, 1], [-5, 2], [0, 0.0]])).detach()
    np.testing.assert_allclose(run.predict(tmp_path / "new.csv").outputs["outputs"], expected, atol=1e-6)
    assert "array#1: with outputs that are not finite" in run.predict(np.array([[0, 1], [np.nan, 1]])).notes[-1]


@pytest.mark.costly
def test_onnx_does_not_pass_over_what_the_loss_does(predicted, tmp_path):
    run, code = regression(tmp_path, ".clamp(-4, 100)")
    assert export.main([str(run.folder), "--code", str(code), "--out", str(tmp_path / "m.onnx")]) == 0
    assert "your loss" in predicted(tmp_path / "m.onnx", tmp_path / "new.csv", "--code", code, out="o.npz").refusal


def test_outputs_of_other_lengths_and_further_outputs_are_kept(tmp_path):
    class Model(nn.Linear):
        def forward(self, x):
            return {"first": super().forward(x), "twice": 2 * x, "mean": x.mean()}

    def loss(model, batch):
        return model(batch)["first"].mean()

    run = train(tmp_path, model=lambda: Model(1, 1), loss=loss, data=torch.randn(40, 3, 1))
    for name, length in (("a", 2), ("b", 5)):
        np.save(tmp_path / f"{name}.npy", np.ones((1, length, 1)))
    run.predict([tmp_path / "a.npy", tmp_path / "b.npy"], tmp_path / "out.npz")
    with np.load(tmp_path / "out.npz") as found:
        assert set(found) == {"files", "outputs/0", "outputs/1", "outputs_twice/0", "outputs_twice/1"}
        assert found["outputs_twice/1"].tolist() == [[2]] * 5


@pytest.mark.costly
@pytest.mark.parametrize(
    ("last", "ending"), [(nn.Softmax(1), ".onnx"), (nn.Sigmoid(), ".onnx"), (nn.LogSoftmax(1), ".pt2")], ids=str
)
def test_a_final_activation_is_not_applied_twice(last, ending, predicted, tmp_path):
    images = [(Image.fromarray(noise(n, 6, 6)), n % 3) for n in range(20)]
    run = train(tmp_path, classifier=lambda: nn.Sequential(nn.Flatten(), nn.Linear(36, 3), last), data=images)
    save(tmp_path / "new.png", values := noise(99, 6, 6))
    expected = run.network()[:2](torch.tensor(values[None] / 127.5 - 1).float()).softmax(dim=1)[0].detach()
    assert export.main([str(run.folder), "--out", str(file := tmp_path / f"m{ending}")]) == 0
    for model in (run.folder, file):
        np.testing.assert_allclose(predicted(model, tmp_path / "new.png").probabilities["new.png"], expected, atol=1e-5)
    assert "6 x 6" in predicted(file, save(tmp_path / "large.png", noise(0, 9, 9))).refusal


def test_images_are_not_guessed_for_a_dataset_that_scales_them_itself(predicted, tmp_path):
    samples = 5 * torch.randn(20, 1, 6, 6)
    data = samples, torch.arange(20) % 2
    run = train(tmp_path, classifier=lambda: nn.Sequential(nn.Flatten(), nn.Linear(36, 2)), data=data)
    assert "scaled itself" in predicted(run.folder, save(tmp_path / "new.png", noise(0, 6, 6))).refusal
    expected = run.network()(samples).softmax(dim=1).detach()
    np.testing.assert_allclose(run.predict(samples).probabilities, expected, atol=1e-6)
    assert run.network().description["preprocessing"]["mean"] is None


@pytest.mark.parametrize("uses_labels", [False, True])
def test_a_task_on_a_folder_gets_images_but_no_labels(uses_labels, photos, tmp_path):
    def loss(model, batch):
        return model(batch[0].flatten(1) + uses_labels * batch[1][:, None]).square().mean()

    settings = SETTINGS | {"data": {"name": "folder", "root": str(photos), "size": 8, "batch_size": 4}}
    run = train(tmp_path, settings, model=lambda: nn.Linear(192, 5), loss=loss)
    if uses_labels:
        with pytest.raises(UsageError, match="labels"):
            run.predict(photos / "test")
    else:
        expected = run.network()(torch.ones(192)).detach()
        found = run.predict(np.full((1, 20, 30), 255, np.uint8)).outputs["outputs"]
        np.testing.assert_allclose(found[0], expected, atol=1e-6)


def test_new_data_that_a_dataset_returns_for_each_part_is_predicted_once(tmp_path):
    def dataset(root, part):
        inputs = np.loadtxt(root, np.float32, ndmin=2) + (part == "test" and root.endswith("old.txt"))
        return (inputs, inputs[:, :1].copy()) if part in ("train", "test") else None

    np.savetxt(tmp_path / "old.txt", np.arange(12).reshape(6, 2) * 2)
    np.savetxt(tmp_path / "new.txt", np.arange(6).reshape(3, 2))
    settings = SETTINGS | {"data": {"root": str(tmp_path / "old.txt"), "batch_size": 2}}
    run = train(tmp_path, settings, model=nn.Linear(2, 1), loss=nn.MSELoss(), data=dataset)
    assert list(run.predict(tmp_path / "new.txt").files) == [f"new.txt#{number}" for number in range(3)]
    assert len(run.predict(tmp_path / "old.txt").files) == 12
