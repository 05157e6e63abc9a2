"""What happens to a site's data between starts: one function for each story, and seeded random stories."""

import random
from dataclasses import replace

from tests.pins.split_sites import READERS, Sample, Site

FILES = "folders", "list"
RELEASES = "guessed rules", "first rules", "no history", "no summary"
STORIES = {}


def story(*readers):
    """Register a story for these readers, or for one of each kind."""

    def register(function):
        STORIES.update({f"{function.__name__}-{one}": (one, function) for one in readers or set(READERS) - {"list"}})
        return function

    return register


def samples(count, first=0, per_patient=0, part="", slices=1):
    """Samples of two unequal classes. With `per_patient`, the patients' sizes differ too."""
    numbers = range(first, first + count * slices, slices)
    patients = [f"p{(number // slices + number % 5 // 4) // per_patient}" if per_patient else "" for number in numbers]
    return [
        Sample(f"s{number}", number, int(number // slices % 7 > 3), patient, part, slices)
        for number, patient in zip(numbers, patients, strict=True)
    ]


def divided(per_patient=0):
    return [
        *samples(9, 0, per_patient, "train"),
        *samples(4, 9, per_patient, "valid"),
        *samples(5, 13, per_patient, "test"),
    ]


def copy_of(sample, name="copy", **values):
    return replace(sample, name=f"{name}{sample.number}", **values)


def positions(site, numbers):
    return [index for index, one in enumerate(site.samples) if one.number in numbers]


@story(*READERS)
def growth(site):
    site.samples = samples(16)
    tested = site.start(validation=0.2)["test"]
    site.samples = samples(12, 30) + site.samples
    site.start(validation=0.2)
    everything = site.samples
    site.samples = [one for one in everything if one.number not in (tested[0], 3, 31)]
    site.start(validation=0.2)
    site.samples = [replace(one, name=f"renamed{one.number}") for one in reversed(everything)]
    site.start(validation=0.2)
    site.edit(positions(site, tested[:1]), label=2)
    site.start()
    site.edit([2], number=99)
    site.start()


@story()
def patients(site):
    site.samples = samples(20, per_patient=3)
    site.start(validation=0.25)
    site.samples += [replace(one, name=f"new{one.number}", number=one.number + 50) for one in site.samples[::2]]
    site.samples += samples(9, 100, per_patient=2)
    site.start(validation=0.25)
    site.edit(range(0, 20, 3), patient="")
    site.start("partly known")
    site.start("ungrouped", group_by="none")


@story()
def one_patient(site):
    site.samples = samples(8)
    site.edit(range(8), patient="p1")
    site.edit(positions(site, (4, 5, 6)), patient="p2")
    site.start()
    site.start("declared", group_by="patient_id")
    site.start("site", is_site=True, validation=0.2)


@story()
def copies(site):
    site.samples = samples(12)
    site.samples += [copy_of(one, padding=one.number % 2) for one in site.samples[:10]]
    site.start(validation=0.3)
    site.samples += [copy_of(one, "again", padding=2) for one in site.samples[:12]]
    site.start(validation=0.3)
    site.samples = samples(18, per_patient=2)
    site.samples += [copy_of(site.samples[index], patient=f"p{index // 2 + 1}") for index in (0, 6, 10)]
    site.samples += [copy_of(samples(1, 90)[0], f"blank{index}-", patient=f"p{index}") for index in range(5)]
    site.start("across patients")


@story()
def mostly_copies(site):
    site.samples = [copy_of(one, f"c{index}-") for index in range(11) for one in samples(2, 3)]
    site.start(validation=0.2)
    site.start("folds", folds=2, fold=0)
    site.samples = [copy_of(one, f"c{index}-") for index in range(3) for one in samples(2, 3)]
    site.start("few")
    site.start("site", is_site=True)


@story(*READERS)
def given_parts(site):
    site.samples = divided(per_patient=2)
    site.start()
    site.samples += [copy_of(site.samples[0], part="test", padding=1), copy_of(site.samples[1], part="valid")]
    site.samples += [copy_of(site.samples[-3], part="valid"), Sample("other", 80, 2, "p40", "valid")]
    site.start()
    site.edit([2, 5], part="test")
    site.start()
    site.start("external", external=True)
    site.samples = [*samples(7, part="train"), *(copy_of(one, part="test") for one in samples(7)[3:5])]
    site.samples += [copy_of(site.samples[0], part="valid")]
    site.start("only copies")


@story(*READERS)
def partly_given(site):
    site.samples = [*samples(8, part="train"), *samples(3, 10, part="valid"), *samples(2, 20)]
    site.start()
    site.samples = [*samples(8, part="train"), *samples(3, 10, part="test")]
    site.start("without valid", validation=0.3)


@story()
def warm_start(site):
    site.samples = samples(14)
    tested = site.start(validation=0.2)["test"]
    site.start("same", "first", validation=0.2)
    site.samples = samples(12, 20) + [one for one in site.samples if one.number != tested[0]]
    site.samples += [copy_of(one, padding=1) for one in site.samples[12:16]]
    site.start("grown", "first", validation=0.2)
    site.samples = [one for one in samples(14) if one.number not in tested]
    site.start("all trained", "first")
    site.start("all trained", "first", is_site=True)


@story()
def warm_start_of_two_sites(site):
    site.samples = samples(12)
    tested = site.start(is_site=True)["test"]
    site.samples = [*samples(12), *samples(3, 20, part="test")]
    site.start(worker=1, is_site=True)
    site.samples = samples(12)
    site.start("all trained", "first", validation=0.2)
    site.samples += samples(9, 30)
    site.start("all trained", "first")
    site.samples = [one for one in site.samples if one.number != tested[0]]
    site.start("grown", "first")


@story()
def warm_start_of_given_parts(site):
    site.samples = divided()
    site.start()
    site.edit([0, 4], part="test")
    site.edit([1], part="valid")
    site.start("some moved", "first")
    site.edit(range(13, 18), part="train")
    site.start("all moved", "first")
    site.samples += samples(2, 30, part="test")
    site.start("all moved", "first")
    site.samples = site.samples[:13]
    site.start("all trained", "first")


@story()
def folds(site):
    site.samples = samples(16, per_patient=2)
    site.samples.append(copy_of(site.samples[0], patient="p5", padding=1))
    site.start(folds=3, fold=1, validation=0.2)
    site.samples += samples(8, 30, per_patient=2)
    site.start(folds=3, fold=1, validation=0.2)
    site.start("warm", "first", folds=2, fold=0)
    site.start("too many", "first", folds=9, fold=0)
    site.start("private", folds=2, fold=0, private=True)
    site.samples = divided()
    site.start("given", folds=3, fold=2)
    site.samples = samples(2)
    for fold in range(3):
        site.start(f"tiny {fold}", folds=2, fold=fold % 2, private=True, is_site=True)
        site.edit([1], number=40 + fold)


@story()
def private(site):
    site.samples = [*samples(20, 20, per_patient=2), *samples(14)]
    site.start(private=True)
    site.samples += [*samples(16, 76, per_patient=2), *(copy_of(one) for one in site.samples[::3])]
    site.start(private=True)
    site.start("warm", "first", private=True)
    site.samples = samples(3)
    site.start("too few", private=True)


@story("folders", "npz")
def private_warm_start_of_a_chain(site):
    site.samples = samples(14, 30, per_patient=2)
    site.start()
    site.samples = samples(14, 76, per_patient=2)
    site.start("second", "first")
    site.samples += samples(14, 30, per_patient=2)
    site.start("third", "second", private=True)


@story("folders", "npz")
def copies_that_join_all_patients(site):
    site.samples = samples(9, per_patient=3)
    site.samples += [copy_of(site.samples[0], f"{patient}-", patient=patient) for patient in ("p1", "p2")]
    site.start()


@story()
def only_tested(site):
    site.samples = samples(12, per_patient=2)
    site.start()
    site.samples += samples(5, 30, per_patient=2)
    site.start("test", "first", test_only=True)
    site.start("unknown", test_only=True)
    site.start("outside", test_only=True, is_outside=True)
    site.samples = site.samples[:1]
    site.start("nothing new", "first", test_only=True, is_outside=True)
    site.samples = samples(4, 60)
    site.start("other data", "first", test_only=True)


@story()
def too_few(site):
    site.samples = samples(2, 3)
    site.start()
    site.start(is_site=True)
    site.samples = [Sample(f"s{number}", number, number % 3) for number in range(4)]
    site.start("site", is_site=True, validation=0.2)
    site.samples = samples(12)
    tested = site.start("lost")["test"]
    site.samples = [one for one in site.samples if one.number not in tested]
    site.start("lost")
    site.samples = [one for one in samples(12) if one.number in tested]
    site.start("lost")


@story()
def earlier_releases(site):
    for release in RELEASES:
        site.samples = samples(12)
        site.start(release)
        site.as_release(release, release)
        site.samples += [*samples(5, 20), *(copy_of(one) for one in site.samples[:8])]
        site.start(f"after {release}", release)
        site.start(release)
    site.samples = divided()
    site.start()
    site.as_release("guessed rules")
    site.samples.append(copy_of(site.samples[0], part="test"))
    site.start()


@story("folders")
def lost_history(site):
    site.samples = samples(14, per_patient=2)
    site.start()
    site.as_release("no history")
    site.start()
    site.as_release("no history")
    site.edit([0], number=99)
    site.start("warm", "first")
    site.start()
    site.put("first/w0/samples.json", b"{")
    site.start()


@story("folders")
def folders_and_a_split_column(site):
    site.samples = divided()
    site.put("data/labels.csv", b"file,split\ntrain/a/s0.bmp,test\ntrain/a/s1.bmp,train\ntest/a/s14.bmp,train")
    site.start()
    site.put("data/valid/a/broken.bmp", b"BM")
    site.start()


@story("folders", "npz")
def volumes(site):
    site.samples = samples(7, slices=5)
    site.start(validation=0.3)
    site.start("folds", folds=2, fold=1)
    site.samples = samples(2, 15, slices=5)
    site.start("one in each class", is_site=True)


@story("images", "raw")
def changed_items(site):
    site.samples = samples(16)
    site.start()
    site.samples += samples(6, 20)
    for site.change in ("preprocessed", "augmented", "opaque"):
        site.start()
        site.start(site.change, folds=2, fold=0)
        site.start(f"test {site.change}", site.change, test_only=True, is_outside=site.change == "augmented")


@story("folders", "npz", "images", "raw")
def declared_classes(site):
    site.samples = samples(20)
    site.edit(range(0, 20, 4), label=2)
    classes = ("b", "a") if site.reader in FILES else (1, 0)
    site.start(classes=classes)
    site.edit([1, 2, 3], label=1)
    site.start(classes=classes)


def random_story(site: Site, seed: int) -> None:
    """Three to five starts, with random changes of the data and the runs in between."""
    rng = random.Random(seed)
    slices = rng.choice([1] * 7 + [5]) if site.reader in (*FILES, "npz") else 1
    numbers = iter(range(0, 245, slices))
    patient_count, classes = rng.choice([0, 0, 2, 5, 9]), rng.choice([1, 2, 2, 3])
    parts = rng.choice([[""], [""], [""], ["train", "train", "test"], ["train", "train", "valid", "test", ""]])

    def place():
        is_known = patient_count and rng.random() < 0.95
        return {"patient": f"p{rng.randrange(patient_count)}" if is_known else "", "part": rng.choice(parts)}

    def add(count):
        for _, number in zip(range(count), numbers, strict=False):
            sample = Sample(f"s{rng.getrandbits(24):x}", number, rng.randrange(classes), slices=slices, **place())
            site.samples.insert(rng.randint(0, len(site.samples)), sample)

    def change():
        index = rng.randrange(len(site.samples))
        name = f"n{rng.getrandbits(24):x}"
        kind = rng.choice(["add", "copy", "copy", "remove", "return", "label", "name", "place", "content"])
        if kind == "add":
            add(rng.randint(1, 5))
        elif kind == "copy":
            site.samples.append(replace(site.samples[index], name=name, padding=rng.randrange(2), **place()))
        elif kind == "remove" and len(site.samples) > 1:
            removed.append(site.samples.pop(index))
        elif kind == "return" and removed:
            site.samples.append(removed.pop())
        else:
            values = {"label": {"label": rng.randrange(classes)}, "name": {"name": name}, "place": place()}
            site.edit([index], **values.get(kind) or {"number": next(numbers, 0)})

    removed: list[Sample] = []
    add(rng.choice([3, 6, 12, 20]))
    options = [{"validation": 0.25}, {"is_site": True}, {"private": True}, {"folds": 3, "fold": rng.randrange(3)}]
    settings = {key: value for option in options if rng.random() < 0.2 for key, value in option.items()}
    run, ancestor = "run0", ""
    for step in range(1, rng.randint(4, 6)):
        for _ in range(rng.choice([0, 1, 3, 8])):
            change()
        site.start(run, ancestor, worker=int(rng.random() < 0.15), **settings)
        if rng.random() < 0.15:
            site.as_release(rng.choice(RELEASES), run)
        if rng.random() < 0.4:
            run, ancestor = f"run{step}", run
