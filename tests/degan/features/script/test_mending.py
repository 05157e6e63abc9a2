"""Which files with a site's weights are mended, left alone or refused. No worker runs."""

import copy
import gzip
import io
import os
import pickle
import tarfile
import zipfile

import numpy as np
import pytest
import safetensors.torch
import torch
from torch import nn

from degan.features.script.files import containers, matching, mending
from degan.features.script.files.forms import Forms
from degan.features.script.files.matching import Finding, Problem
from degan.features.script.files.search import Search
from degan.features.script.tensors import tensors_of
from degan.features.script.weight_history import WeightHistory
from tests.degan.features.script import drawn_saves
from tests.degan.features.script.scripts import assert_equal


class Site:
    """A model in its second pass."""

    def __init__(self, folder):
        torch.manual_seed(0)
        layers = nn.Linear(12, 32), nn.BatchNorm1d(32), nn.Linear(32, 32, bias=False), nn.Linear(32, 1)
        self.model = nn.Sequential(*layers)
        self.path, self.history = folder / "file", WeightHistory(self.tensors, self.tensors())
        self.history.note_joint()
        self.earlier_own = self.step()
        self.earlier_joint = self.exchange()
        self.step()

    def tensors(self):
        return tensors_of({"classifier": self.model})

    def _move(self):
        for name, one in self.model.state_dict().items():
            # This site never trains the bias of the norm, which stays a constant.
            if name != "1.bias" or not self.model.training:
                one += 0.003 * torch.randn(one.shape) if one.is_floating_point() else 3
        return copy.deepcopy(self.model.state_dict())

    def step(self):
        state = self._move()
        self.history.note_own()
        return state

    def exchange(self):
        state = self._move()
        self.history.note_joint()
        return state

    def examine(self, is_in_pass=True):
        with self.path.open("rb") as file:
            return matching.examine(file, self.history, Forms(self.tensors()) if is_in_pass else None)

    def end_round(self):
        finding = self.examine()
        assert finding.regions and finding.problem is None, finding
        with self.path.open("rb") as file:
            content = mending.content_of(file)
        self.model.eval()
        self.exchange()
        self.model.train()
        mending.mend(str(self.path), content, finding.regions, self.tensors())


@pytest.fixture
def site(tmp_path):
    return Site(tmp_path)


@pytest.mark.parametrize("container", drawn_saves.CONTAINERS)
def test_a_mended_file_is_what_the_script_would_save_from_the_joint_weights(tmp_path, container):
    for how in (how for name, how in drawn_saves.PAIRS if name == container):
        site = Site(tmp_path)
        drawn_saves.save(site.model, site.path, container, how)
        site.end_round()
        drawn_saves.save(site.model, tmp_path / "expected", container, how)
        drawn_saves.assert_same(site.path, tmp_path / "expected", how)


def test_a_network_in_channels_last_is_mended(site):
    site.model = nn.Sequential(nn.Conv2d(3, 8, 3), nn.Conv2d(8, 8, 1)).to(memory_format=torch.channels_last)
    site.history = WeightHistory(site.tensors, site.tensors())
    torch.save(site.model.state_dict(), site.path)
    site.end_round()
    assert_equal(torch.load(site.path), site.model.state_dict())


@pytest.mark.parametrize("order", [1, -1])
def test_a_target_network_and_an_optimiser_beside_the_model_are_unchanged(site, order):
    optimiser = {"state": {0: {"exp_avg": torch.zeros(32), "step": torch.tensor(9)}}, "param_groups": []}
    others = {"target": site.earlier_own, "optimiser": optimiser}
    torch.save(dict([("model", site.model.state_dict()), *others.items()][::order]), site.path)
    site.end_round()
    assert_equal(torch.load(site.path), others | {"model": site.model.state_dict()})


def test_the_file_keeps_its_mode_and_time_and_its_folder_too(site):
    torch.save(site.model, site.path)
    site.path.chmod(0o640)
    for path in (site.path, site.path.parent):
        os.utime(path, (5, 5))
    site.end_round()
    assert [path.stat().st_mtime for path in (site.path, site.path.parent)] == [5, 5]
    assert site.path.stat().st_mode & 0o777 == 0o640 and os.listdir(site.path.parent) == ["file"]


def test_a_crash_during_the_mend_leaves_the_scripts_file(site, monkeypatch):
    torch.save(site.model, site.path)
    before = site.path.read_bytes()
    monkeypatch.setattr(containers, "renew_checksums", lambda *_: 1 / 0)
    with pytest.raises(ZeroDivisionError):
        site.end_round()
    assert site.path.read_bytes() == before


def test_a_file_that_has_changed_since_is_not_mended(site):
    torch.save(site.model, site.path)
    with pytest.raises(mending.ChangedError):
        mending.mend(str(site.path), mending.Content(1, 1), site.examine().regions, site.tensors())


def _with(state, key, convert):
    return state | {key: convert(state[key])}


def _int8(one):
    return (one / one.abs().amax(-1, keepdim=True) * 127).round().to(torch.int8)


def _in_archive(state, path, kind):
    torch.save(state, buffer := io.BytesIO())
    if kind == "zip":
        with zipfile.ZipFile(path, "w") as archive:
            archive.writestr("model.pt", buffer.getvalue())
        return
    with tarfile.open(path, "w") as archive:
        (entry := tarfile.TarInfo("model.pt")).size = buffer.tell()
        archive.addfile(entry, io.BytesIO(buffer.getvalue()))


def _twice(state, path):
    with open(path, "wb") as file:
        torch.save(state, file)
        torch.save(1, file)


def _compressed_arrays(state, path):
    with open(path, "wb") as file:
        np.savez_compressed(file, **{key: one.numpy() for key, one in state.items()})


CONVERSIONS = {
    "one layer quantised": lambda state: _with(state, "2.weight", _int8),
    "only quantised": lambda state: {"w": _int8(state["2.weight"]).T.contiguous()},
    "folded": lambda state: _with(state, "0.weight", lambda one: one * (1 + 0.1 * torch.rand(32, 1))),
    "packed": lambda state: _with(state, "2.weight", lambda one: torch.zeros(128, dtype=torch.int32)),
    "interleaved": lambda state: _with(state, "2.weight", lambda one: torch.cat([one, 2 * one], 1)),
}
FORMATS = {
    "gzip": lambda state, path: path.write_bytes(gzip.compress(pickle.dumps(state))),
    "npz": _compressed_arrays,
    "zip": lambda state, path: _in_archive(state, path, "zip"),
    "tar": lambda state, path: _in_archive(state, path, "tar"),
    "two archives": _twice,
    "arrays in torch.save": lambda state, path: torch.save({k: v.numpy() for k, v in state.items()}, path),
    "raw": lambda state, path: state["0.weight"].numpy().T.copy().tofile(path),
}


@pytest.mark.parametrize("name", CONVERSIONS)
@pytest.mark.parametrize("save", [torch.save, safetensors.torch.save_file])
def test_converted_weights_are_refused(site, name, save):
    save(CONVERSIONS[name](site.model.state_dict()), site.path)
    assert site.examine() == Finding(problem=Problem.CONVERTED)


@pytest.mark.parametrize("name", FORMATS)
def test_a_format_that_cannot_be_mended_is_refused_only_with_the_sites_weights(site, name):
    FORMATS[name](site.model.state_dict(), site.path)
    assert site.examine() == Finding(problem=Problem.FORMAT)
    FORMATS[name](site.earlier_joint, site.path)
    assert site.examine() == Finding()


@pytest.mark.parametrize("is_in_pass", [True, False])
@pytest.mark.parametrize("save", [torch.save, safetensors.torch.save_file, FORMATS["gzip"], FORMATS["tar"]])
def test_an_earlier_copy_is_refused_unless_it_is_a_joint_model(site, save, is_in_pass):
    save(site.earlier_own, site.path)
    assert site.examine(is_in_pass) == Finding(problem=Problem.EARLIER)
    save(site.earlier_joint, site.path)
    assert site.examine(is_in_pass) == Finding()


def test_an_undeclared_average_alone_is_refused_but_a_resume_cannot_know_it(site):
    torch.save({key: (one + site.earlier_own[key]) / 2 for key, one in site.model.state_dict().items()}, site.path)
    assert site.examine() == Finding(problem=Problem.EARLIER)
    site.history.is_complete = False
    assert site.examine() == Finding()


def test_other_files_are_left_alone(site):
    optimiser = torch.optim.SGD(site.model.parameters(), 0.0, momentum=0.9, weight_decay=0.1)
    (0 * site.model(torch.randn(4, 12)).sum()).backward()
    optimiser.step()
    stranger = nn.Sequential(nn.Linear(12, 32), nn.Linear(32, 32))
    for saved in (optimiser.state_dict(), stranger, {"zeros": torch.zeros(32), "rng": torch.get_rng_state()}, []):
        torch.save(saved, site.path)
        assert site.examine() == Finding()


@pytest.mark.parametrize("how", drawn_saves.FORMATS)
def test_a_cut_file_fails_nothing(site, how):
    drawn_saves.save(site.model, site.path, "state", how)
    data = site.path.read_bytes()
    for size in (0, 1, 9, 70, len(data) // 2, len(data) - 1):
        site.path.write_bytes(data[:size])
        assert all(one.start + one.size <= size for one in site.examine().regions)


def test_a_needle_is_found_at_every_offset_around_a_block():
    needle = bytes(range(1, 17))
    for offset in (0, 3, *range(containers.BLOCK_BYTES - 18, containers.BLOCK_BYTES + 2)):
        data = bytes(offset) + needle
        assert list(Search({needle}).find(io.BytesIO(data), 0, len(data))) == [(needle, offset)]
