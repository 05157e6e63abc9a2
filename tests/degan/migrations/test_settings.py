"""Stored settings keep their values and digests; a user's older file gets its upgrade step."""

import math

import pytest

import degan.settings
from benchmarks import ROOT
from degan.core.runtime.rounds.link import deadline_of
from degan.errors import SettingsError
from degan.features.privacy.lost_charges import receipt_of
from degan.migrations.settings import as_hashed
from degan.settings import agreed, build, dump, load, parse, yaml_text
from degan.settings.dotted import with_values
from degan.settings.loading import FILE, dump_for_sites, for_sites
from degan.storage.runs import provenance
from degan.storage.runs.provenance import digest_of

STORED = ROOT / "tests" / "golden" / "recipes"
# As degan 0.8.0 computed them. The runs have the recipe versions 2, 3 and 1.
DIGESTS = {
    "photos_by_0.6.0": "8dd3e2522687f2da",
    "drawings_by_0.7.0": "7281a7ec797c48c7",
    "mixture_by_0.8.0": "2818b8017eb1f2a0",
}
PHOTOS = {"name": "a", "peers": 4, "recipe": "photos", "data": {"name": "mnist"}, "model": {"name": "projected"}}
ROUNDS = {"name": "federated", "deadline": {"floor_s": 10.0, "ceiling_s": 300.0}}
MIXTURE = {"name": "mixture", "deadline_s": 3600.0}
GAN = {"name": "a", "peers": 4, "data": {"name": "mnist"}, "model": {"name": "projected"}, "conditional": True}
# As degan 0.9.0 computed them: the fingerprint, the digests of the experiment and of the terms, and a receipt.
HASHES = {
    "e5a0e78d7dc40e13 4f024950c5072e85 0df51891c752cc59 9590f6c99cdffa77": {"mode": {"name": "federated"}},
    "98c11d83819ee00d b35dae935b39e1c4 f3e717edeb3c5fb8 be4946b7871fca4f": {"mode": ROUNDS},
    "75129acff702f7d9 137d449ee23f2d6d 1eb02cb98a74ef42 fd193b380491e66d": {"mode": {"name": "mixture"}},
    "977910502222da94 ac06c3a858a626c0 44ea428436370556 1b8eeafe32840c8b": {"mode": MIXTURE},
    "36b0401171cef491 4a2eb5b77f649197 2f4e597ed18bb194 6e75446ef3e428c6": {"retired_settings": ["lean"]},
}


def stored_run(folder, name):
    (folder / FILE).write_text((STORED / f"{name}.yaml").read_text())
    return folder


def user_file(folder, values):
    file = folder / "mine.yaml"
    file.write_text(yaml_text.dump(with_values(PHOTOS, values)))
    return file


@pytest.mark.parametrize("name", DIGESTS)
def test_a_stored_run_keeps_its_values_and_digests(tmp_path, name):
    run = stored_run(tmp_path, name)
    ways = {
        "read": load(run, is_start=False),
        "parsed": build(parse((run / FILE).read_text()), is_start=False),
        "overridden": load(run, ["run.log_every=3"]),
        "resumed": load(run, ["run.log_every=3"], resumed=lambda name: run),
        "stored again": build(parse(dump(load(run)))),
        "sent": build(dump_for_sites(for_sites(load(run)))),
    }
    digests = {way: digest_of(as_hashed(agreed(settings))) for way, settings in ways.items()}
    assert digests == dict.fromkeys(ways, DIGESTS[name])


@pytest.mark.parametrize(("hashes", "blocks"), HASHES.items())
def test_stored_results_and_charges_keep_their_keys(hashes, blocks):
    settings = build(GAN | blocks)
    origin = provenance.of(settings, 0)
    fingerprint = provenance.fingerprint_of(degan.settings.between_workers(settings))
    assert [fingerprint.hex(), origin.experiment, origin.terms, receipt_of(settings, "0")] == hashes.split()


def test_an_upgraded_file_resumes_its_run_with_the_stored_values(tmp_path):
    run = stored_run(tmp_path, "photos_by_0.6.0")
    (run / FILE).write_text((run / FILE).read_text().replace("lr_scale: 1.0", "lr_scale: 1.5"))
    values = {"data.batch_size": 4, "data.validation": 0.1, "conditional": True, "run.metrics": ["utility", "dinov2"]}
    file = user_file(tmp_path, values | {"mode.name": "federated"})
    assert agreed(load(file, resumed=lambda name: run)) == agreed(load(run)) != agreed(load(file))


@pytest.mark.parametrize(
    "values",
    [{"recipe_version": 1}, {"recipe_version": 4}, {"model.lean": True}, {"recipe_version": 4, "model.lean": True}],
)
def test_an_older_file_gets_one_line_with_its_upgrade_step(tmp_path, values):
    with pytest.raises(SettingsError, match="remove .*degan --docs upgrading") as error:
        load(user_file(tmp_path, values))
    assert all(key in str(error.value) for key in values) and "\n" not in str(error.value)


def test_an_older_file_is_still_read_and_keeps_its_studys_digest_after_its_upgrade_step(tmp_path):
    read = load(user_file(tmp_path, {"recipe_version": 4, "model.lean": True}), is_start=False)
    upgraded = load(user_file(tmp_path, {"retired_settings": ["lean"]}), is_start=False)
    without = load(user_file(tmp_path, {}), is_start=False)
    digests = [provenance.experiment_digest(one) for one in (read, upgraded, without)]
    assert digests[0] == digests[1] != digests[2]


def test_the_settings_of_an_export_may_have_a_removed_key():
    settings = {"name": "model", "data": {"name": "mnist"}, "model": {"name": "projected", "lean": True, "width": 4}}
    assert build(settings, is_start=False).model.width == 4


def test_a_stored_default_is_no_deadline(tmp_path):
    settings = load(stored_run(tmp_path, "photos_by_0.6.0"))
    assert deadline_of(settings) == math.inf and agreed(settings)["mode.deadline.ceiling_s"] is None
    assert deadline_of(load(tmp_path, ["mode.deadline.ceiling_s=300"])) == 300
    assert load(stored_run(tmp_path, "mixture_by_0.8.0")).mode.deadline_s is None


@pytest.mark.parametrize("mode", [ROUNDS, MIXTURE])
def test_a_given_deadline_is_real_at_every_worker_and_site(tmp_path, mode):
    given, default = (load(user_file(tmp_path, {"mode": block})) for block in (mode, {"name": mode["name"]}))
    assert degan.settings.between_workers(given) != degan.settings.between_workers(default)
    for settings in (given, default):
        assert build(parse(dump(settings))).mode == build(dump_for_sites(settings)).mode == settings.mode


def test_a_new_invitation_has_todays_spelling_and_a_stored_one_means_the_same(tmp_path):
    settings = for_sites(load(user_file(tmp_path, {"mode.name": "federated"})))
    sent = dump_for_sites(settings)
    assert sent["mode"]["deadline"]["ceiling_s"] is None is agreed(settings)["mode.deadline.ceiling_s"]

    stored = sent | {"mode": sent["mode"] | ROUNDS}
    del stored["settings_format"]
    assert agreed(build(stored)) == agreed(build(sent)) == agreed(settings)
