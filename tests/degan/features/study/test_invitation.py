"""Invitations as they come out of an e-mail: whole ones are read in any form, and damaged ones are refused."""

import signal
import time

import pytest

from degan.assemble_outgoing import outgoing_of
from degan.errors import UsageError
from degan.features.study.invitation import BEGIN, Invitation, read
from degan.features.study.site.join import _run_worker
from launch.__main__ import main
from tests.support.leaves import plain

INVITED = Invitation(
    "lungs", "hamburg", 3, time.time() + 86_400, "name: lungs\n" * 50, {"run.key": "ab" * 32}, identity="study-1"
)


def saved(tmp_path, text, mode=0o600):
    path = tmp_path / "hamburg.invite"
    path.write_bytes(text if isinstance(text, bytes) else text.encode())
    path.chmod(mode)
    return path


@pytest.mark.parametrize(
    "change",
    [
        lambda text: text,
        lambda text: text.replace("\n", "\r\n"),
        lambda text: "\n".join("> " + line for line in text.splitlines()),
        lambda text: "Dear all,\n\nplease find it here:\n" + text + "\nBest wishes\n",
        lambda text: b"\xef\xbb\xbf" + text.encode(),
        lambda text: text.encode("utf-16"),
        lambda text: text.replace("\n", "\n\n").replace(" ", "  "),
    ],
    ids=["as it was", "Windows", "forwarded", "with a letter", "BOM", "UTF-16", "wide"],
)
def test_a_whole_invitation_is_read_in_any_form(tmp_path, change):
    text = INVITED.text()
    assert read(saved(tmp_path, change(text))) == INVITED
    assert "lungs" in text and "ab" * 32 not in text


@pytest.mark.parametrize(
    ("change", "words"),
    [
        (lambda text: text[: len(text) // 2], "missing or changed"),
        (lambda text: text.replace(BEGIN + "\n", BEGIN + "\nAAAA"), "missing or changed"),
        (lambda text: "\n".join(text.splitlines()[:5] + text.splitlines()[6:]), "missing or changed"),
        (lambda text: text.replace(BEGIN, ""), BEGIN),
        (lambda text: "", BEGIN),
    ],
)
def test_a_damaged_one_is_refused_in_one_line(tmp_path, change, words):
    path = saved(tmp_path, change(INVITED.text()))
    with pytest.raises(UsageError, match=words) as caught:
        read(path)
    assert "\n" not in str(caught.value) and str(path) in str(caught.value)


def test_a_secret_that_others_can_read_is_refused_and_so_is_one_that_has_ended(tmp_path):
    with pytest.raises(UsageError, match="chmod 600"):
        read(saved(tmp_path, INVITED.text(), 0o644))
    ended = Invitation("lungs", "hamburg", 3, time.time() - 1, "", {})
    with pytest.raises(UsageError, match="expired"):
        read(saved(tmp_path, ended.text()))


@pytest.mark.parametrize(
    ("words", "said"),
    [
        (["invite", "study.yaml", "--site", "hamburg"], "study.study"),
        (
            ["invite", "study.yaml", "--site", "rome"],
            "--site rome",
        ),
        (["invite", "study.yaml", "--site", "berlin", "--days", "0"], "--days 0"),
        (["join", "nothing.invite"], "nothing.invite"),
        (["relay", "study.yaml", "--memory", "much"], "--memory much"),
        (["relay", "hosts.yaml"], "peers: "),
    ],
)
def test_a_wrong_word_is_one_line(tmp_path, monkeypatch, capsys, words, said):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("degan.features.study.relay.server.APPEAR_TIMEOUT_S", 0)
    rest = "data: {name: digits}\nmodel: {name: mlp, image_size: 8}\n"
    (tmp_path / "study.yaml").write_text(
        "name: s\npeers: {relay: 'rediss://localhost:1', seats: [hamburg, berlin]}\n" + rest
    )
    (tmp_path / "hosts.yaml").write_text("name: s\npeers: ['rediss://a:1', 'rediss://b:1']\n" + rest)
    assert main(words) == 2
    error = capsys.readouterr().err
    assert said in error and error.count("\n") == 1
    assert not list(tmp_path.glob("*.invite"))


@pytest.mark.parametrize(
    ("mode", "words"),
    [
        ({"name": "federated"}, "weights of the networks"),
        ({"name": "partial_exchange", "exchange": "gradients"}, "gradients of its training"),
        ({"name": "fednova"}, "fednova"),
    ],
)
def test_a_site_hears_what_will_leave_it(mode, words):
    import degan.settings

    first, *rest = outgoing_of(degan.settings.build(plain("seed", mode=mode))).describe()
    assert words.lower() in first.lower()
    assert any("how many samples" in line for line in rest)


@pytest.mark.slow
def test_a_worker_leaves_when_its_invitation_ends(tmp_path):
    assert _run_worker(["sleep", "100"], time.time() + 0.1, tmp_path) == -signal.SIGTERM


def test_an_invitation_of_another_degan_names_both_versions(tmp_path, capsys):
    newer = Invitation("lungs", "hamburg", 0, time.time() + 1000, "name: lungs\nnovelty: 1\n", {}, "9.0")
    assert main(["join", str(saved(tmp_path, newer.text()))]) == 2
    assert "the study has degan 9.0, and this is" in capsys.readouterr().err
