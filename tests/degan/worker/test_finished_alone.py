"""A worker whose command is repeated after its run has finished, while its peer is gone."""

import shutil

import pytest

from degan.core.job.process.signals import Signals
from degan.storage.runs import events
from degan.worker.__main__ import main
from tests.golden.__main__ import FOLDERS
from tests.support.servers import free_port, redis_server


@pytest.mark.slow
@pytest.mark.parametrize(
    ("has_peers_redis", "more", "code"), [(False, (), 0), (True, (), 0), (False, ("--set", "run.steps=20"), 2)]
)
def test_it_ends_well_unless_it_has_steps_to_train(tmp_path, monkeypatch, capsys, has_peers_redis, more, code):
    monkeypatch.setattr(Signals, "install", lambda *_: None)
    run = shutil.copytree(FOLDERS / "gossip", tmp_path / "run")
    models = {path: path.read_bytes() for path in run.glob("w0/checkpoints/*/model.safetensors")}
    with redis_server() as url:
        peers = [url, url if has_peers_redis else f"redis://127.0.0.1:{free_port()}"]
        words = ["0", "--config", str(run / "experiment.yaml"), "--out", str(run), "--resume", "latest"]
        assert main([*words, "--set", f"peers={peers}", "--set", "connect_timeout_s=1", *more]) == code
    assert ("run has finished after step 8" in capsys.readouterr().err) == (code == 0)
    assert events.worker_end_event(run / "w0").name == ("failed" if code else "finished")
    assert models and all(path.read_bytes() == content for path, content in models.items())
