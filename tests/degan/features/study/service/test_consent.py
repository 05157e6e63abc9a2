"""What waits for a site's operator: partners, classes and differences of sums. The services run at a real relay."""

import json
import shutil
from pathlib import Path

import pytest

import degan.settings
from degan.assemble import build_setup
from degan.features.secure_sum import sum_guard
from degan.features.secure_sum.identities import Identities, UntrustedError, fingerprint
from degan.features.secure_sum.sum_record import HeldError, SumRecord
from degan.features.study.organiser import commands as organiser
from degan.features.study.service import loop
from degan.features.study.site import policy
from degan.migrations import services
from degan.utils import service_terms
from degan.utils.logs import Log
from launch.__main__ import main
from tests.degan.features.secure_sum.test_sum_guard import Site
from tests.degan.features.study.service.test_service import CODE, FILE, study  # noqa: F401

pytestmark = pytest.mark.slow

SECURE = """\
data: {name: folder, root: ., classes: [ill, well], channels: 1, split: {kind: own}}
classifier: {name: logistic, image_size: 8}
privacy: {secure_sum: all}
"""


@pytest.fixture
def secure(study):  # noqa: F811
    """Three sites that are invited to sums over all sites; a fourth has data too."""
    text = Path(FILE).read_text().replace("data: {name: digits}\nclassifier: {name: mlp}\n", SECURE)
    Path(FILE).write_text(text)
    study.data = {seat: Site(Path(seat), seed) for seed, seat in enumerate("abcd")}
    for seat in "abc":
        study.invite(seat)
    return study


def work(secure, seats):
    """Do what the running workers do with their records, and end them."""
    for seat in seats:
        run = secure.services[seat].run
        words = run.process.job.arguments
        overrides = [value for option, value in zip(words, words[1:], strict=False) if option == "--set"]
        settings = degan.settings.load(words[2], [*overrides, f"data.root={seat}"])
        settings = settings.of_run(Path(words[4], f"w{run.worker}")).at_site(run.worker)
        with pytest.MonkeyPatch.context() as patch:
            for name, value in run.process.job.environment.items():
                patch.setenv(name, value)
            try:
                sum_guard.guard_training(build_setup(settings, run.worker), Path(words[4]), False)(
                    dict.fromkeys(settings.seats, 1)
                )
                run.process.returncode = 0
            except HeldError:
                run.process.returncode = 2
    secure.poll_once()


def add_seat(secure):
    Path(FILE).write_text(Path(FILE).read_text().replace("[a, b, c]", "[a, b, c, d]"))
    secure.invite("d")
    secure.serve("d")


def approve(secure, seats, number):
    for seat in seats:
        assert main(["approve", f"{seat}.invite", str(number)]) == 0
    secure.poll_once()


def shown(seat, capsys):
    capsys.readouterr()
    assert main(["approve", f"{seat}.invite"]) == 0
    return " ".join(capsys.readouterr().out.split())


@pytest.mark.costly
def test_a_new_seat_waits_for_its_own_operator_and_for_each_partner(secure, capsys):
    secure.serve(*"abc")
    secure.submit()
    add_seat(secure)
    secure.submit("--grid", "seed=1,2")
    work(secure, "abc")
    assert secure.states(2) == "waiting waiting waiting waiting"
    assert "new partner d" in shown("a", capsys) and "the part of d" in shown("a", capsys)
    assert "this site's part" in shown("d", capsys)

    approve(secure, "abc", 2)
    assert (secure.states(2), secure.running()) == ("accepted accepted accepted waiting", {})
    approve(secure, "d", 2)
    work(secure, "abcd")
    assert secure.running() == dict.fromkeys("abcd", 3)
    work(secure, "abcd")

    secure.submit("--set", "privacy.secure_sum=3")
    assert secure.states(4) == "declined declined declined declined" and "secure_sum is all" in secure.reason(4)
    secure.submit("--set", "peers.seats=[a, b, d]")
    assert secure.states(5) == "waiting waiting declined" and "the part of c" in shown("a", capsys)


@pytest.mark.costly
def test_changed_data_waits_for_that_site_and_its_details_stay_there(secure, capsys):
    secure.serve(*"abc")
    secure.submit()
    work(secure, "abc")
    secure.data["b"].add("well")
    secure.submit()
    work(secure, "b")
    secure.poll_once(after_s=loop.GRACE_S + 1)
    assert (secure.states(2), secure.running()) == ("accepted waiting accepted", {})
    assert "well: 1" in shown("b", capsys) and "well" not in secure.reason(2, "b")

    approve(secure, "b", 2)
    work(secure, "abc")
    assert secure.states(2) == "finished finished finished"


@pytest.mark.costly
def test_statistics_with_a_new_seat_begin_when_all_have_approved(secure):
    secure.serve(*"abc")
    secure.submit()
    work(secure, "abc")
    add_seat(secure)
    organiser.submit(FILE, Log(), kind="stats")
    secure.poll_once()
    secure.poll_once()
    assert secure.states(2) == "waiting waiting waiting waiting"
    approve(secure, "abd", 2)
    assert secure.running() == {}
    approve(secure, "c", 2)
    assert secure.running() == dict.fromkeys("abcd", 2)
    job = secure.services["a"].run.process.job
    assert job.environment[service_terms.APPROVED] == "a+b+c+d"
    assert job.arguments[job.arguments.index("--min-sites") + 1] == "4"


def test_an_invitation_cannot_make_statistics_count_images_as_patients(secure):
    Path(FILE).write_text(Path(FILE).read_text().replace("channels: 1", "channels: 1, group_by: none"))
    secure.invite("a")
    secure.serve("a")
    organiser.submit(FILE, Log(), kind="stats")
    secure.poll_once()
    assert [word for word in secure.overrides("a") if word.startswith("data.group_by")][-1] == "data.group_by=null"


def test_classes_outside_the_invitation_need_approval(secure, capsys):
    secure.serve("a")
    for classes in ("[well, ill]", "[ill, well, rare]", "[]"):
        secure.submit("--set", f"data.classes={classes}")
    assert [secure.states(number).split()[0] for number in (1, 2, 3)] == ["accepted", "waiting", "waiting"]
    assert "new class rare" in shown("a", capsys)
    approve(secure, "a", 2)
    assert [secure.states(number).split()[0] for number in (2, 3)] == ["accepted", "waiting"]
    secure.set_policy("a", classes=("ill",))
    assert secure.states(1).startswith("waiting")


def test_a_new_limit_restarts_the_running_worker_and_an_approval_does_not(study):  # noqa: F811
    Path("net.py").write_text(CODE)
    study.serve(*"ab")
    study.submit("--code", "net.py")
    approve(study, "ab", 1)
    first = study.services["a"].run
    study.set_policy("a", differences=("a+b+c",), code=(*policy.read(Path("runs/s-a-service/policy.yaml")).code, "0"))
    assert study.services["a"].run is first
    study.set_policy("a", min_patients=9)
    assert first.process.returncode == 0
    assert study.services["a"].run.process.job.environment[service_terms.MIN_PATIENTS] == "9"


def test_a_service_of_the_release_keeps_all_and_remembers_its_sums(secure):
    secure.serve("a")
    secure.submit()
    secure.services.clear()
    folder = Path("runs/s-a-service")
    (folder / services.RECORDED).unlink()
    (folder / "policy.yaml").write_text(f"{services.OLD_COMMENT}\nsecure_sum: 3\n")
    (folder / "summed-with.json").write_text(json.dumps(["a", "b", "c"]))
    (home := folder / "0001" / "w0").mkdir(parents=True)
    shutil.copy(folder / "queue" / "0001.yaml", home.parent / "experiment.yaml")
    (home / "sums.safetensors").touch()
    history = {"classes": ["ill"], "entries": [["n", "c1", 0, False], ["m", "c2", 0, True]]}
    (home / "samples.json").write_text(json.dumps(history))

    secure.serve("a")
    own = policy.read(folder / "policy.yaml")
    assert (own.secure_sum, own.min_sites) == ("all", 3)
    earlier = SumRecord().of_seat(organiser.submission(FILE, 1).study, "a")
    assert [(one.kind, one.cohort) for one in earlier] == [("statistics", tuple("abc")), ("sums", tuple("abc"))]


@pytest.mark.costly
def test_one_approval_covers_the_folds_of_a_grid_and_no_other_data(secure, capsys):
    secure.serve("a", "b", "c")
    secure.submit()
    work(secure, "abc")
    folds = ["--set", "data.folds=3", "--grid", "data.fold=0..2"]
    secure.submit(*folds)
    for _ in range(3):
        work(secure, "abc")
    assert secure.states(2) == secure.states(3) == "waiting waiting waiting"
    assert "experiments 2, 3, 4." in shown("a", capsys)
    approve(secure, "abc", 2)
    for _ in range(3):
        work(secure, "abc")
    assert {secure.states(number) for number in (2, 3, 4)} == {"finished finished finished"}

    secure.data["b"].add("well")
    secure.submit(*folds[:2])
    work(secure, "b")
    assert secure.states(5).split()[1] == "waiting"


def test_under_approve_each_one_approval_covers_the_folds_of_one_grid_point(secure):
    secure.serve("a")
    secure.set_policy("a", approve_each=True)
    secure.submit("--set", "data.folds=2", "--grid", "seed=1,2", "--grid", "data.fold=0,1")
    secure.submit("--set", "data.folds=2", "--grid", "seed=1", "--grid", "data.fold=0")
    approve(secure, "a", 1)
    assert [secure.states(number).split()[0] for number in range(1, 6)] == ["accepted"] * 2 + ["waiting"] * 3


def meets(secure, seat, partner, identity):
    """Whether the running worker of a seat accepts this identity of a partner."""
    run = secure.services[seat].run
    settings = organiser.settings_of(FILE, run.number)
    with pytest.MonkeyPatch.context() as patch:
        for name, value in run.job.environment.items():
            patch.setenv(name, value)
        try:
            Identities(settings, run.worker, Path(run.job.arguments[4])).trust(partner, identity)
        except UntrustedError:
            return False
    return True


@pytest.mark.costly
def test_a_changed_identity_waits_for_each_partner_and_then_the_experiment_continues(secure, capsys):
    secure.serve(*"abc")
    secure.submit("--grid", "seed=1,2")
    assert [meets(secure, seat, "c", identity) for seat in "ab" for identity in (b"old", b"new")] == [True, False] * 2
    secure.end("b", code=2)
    secure.poll_once(after_s=loop.GRACE_S + 1)
    assert (secure.states(1), secure.running()) == ("waiting waiting accepted", {})
    assert f"identity c:{fingerprint(b'new')} at a, b" in "".join(capsys.readouterr())
    assert organiser.overview(FILE).experiments[1].waits == {"a": "waiting", "b": "waiting"}
    assert fingerprint(b"new") in shown("a", capsys)

    approve(secure, "ab", 1)
    assert secure.running() == dict.fromkeys("abc", 1)
    assert meets(secure, "a", "c", b"new")
    assert not meets(secure, "a", "c", b"old")


@pytest.mark.costly
def test_a_sum_that_can_do_without_a_changed_identity_continues_while_it_is_asked(secure, capsys):
    Path(FILE).write_text(Path(FILE).read_text().replace("[a, b, c]", "[a, b, c, d]").replace("sum: all", "sum: 3"))
    for seat in "abd":
        secure.invite(seat)
    secure.serve(*"abd")
    secure.submit()
    first = secure.services["a"].run
    assert [meets(secure, seat, "c", identity) for seat in "ab" for identity in (b"old", b"new")] == [True, False] * 2
    secure.poll_once()
    assert secure.services["a"].run is first and "identity" in secure.reason(1)
    assert fingerprint(b"new") in shown("a", capsys)

    approve(secure, "a", 1)
    assert secure.services["a"].run is not first and meets(secure, "a", "c", b"new")
    # The leader has asked b for a sum with c.
    secure.end("b", code=2)
    assert secure.states(1).split()[1] == "waiting"
