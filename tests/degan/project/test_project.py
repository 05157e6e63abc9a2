"""Which files are uploaded with a script, and how their copy is updated and run."""

import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

import degan.settings
from degan.errors import UsageError
from degan.project import file_kinds, packing, remote_copy
from degan.settings import code_option
from degan.settings.script import arguments_override


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    (tmp_path / "here").mkdir()
    monkeypatch.chdir(tmp_path / "here")


def write(texts):
    for name, text in texts.items():
        Path(name).parent.mkdir(parents=True, exist_ok=True)
        Path(name).write_text(text)


def settings_of(main, *overrides):
    return degan.settings.load(None, ["run.steps=1", *overrides], code=code_option.as_script(main))


def pack(*overrides, main="train.py", **options):
    return packing.pack(code_option.as_script(main), settings_of(main, *overrides), **options)


def for_study(*overrides):
    return packing.collect(code_option.as_script("train.py"), settings_of("train.py", *overrides), [])


def names(packed):
    return packed.files.keys() - {remote_copy.LAYOUT}


# For each: the files that travel, the first being the script; the files that stay; the script's arguments.
PROJECTS = {
    "packages with imports by name": (
        {
            "train.py": "from options.train import parse\nfrom data import create\nimport models, wandb",
            "options/train.py": "import util",
            "data/__init__.py": "import_module('data.' + name + '_dataset')",
            "data/aligned_dataset.py": "",
            "models/__init__.py": "from .tokens import Tokens",
            "models/token_mixer.py": "",
            "models/tokens.py": "",
            "models/old.py": "print 'never imported'",
            "util/__init__.py": "",
        },
        ["test.py", "datasets/maps/1.jpg", "data/list.csv", "environment.yml", "wandb/run-1/files/config.yaml"],
        ["--dataroot", "./datasets/maps", "--phase", "test"],
    ),
    "hydra": (
        {
            "src/train.py": "hydra.main(config_path='../conf', config_name='config')",
            "conf/config.yaml": "pad_token: pad\napi_key: ${oc.env:KEY}\npassword: null\n",
            "conf/model/small.yaml": "_target_: nets.small.Net",
            "src/nets/small.py": "",
        },
        ["outputs/1/.hydra/config.yaml", "src/plot.py"],
        [],
    ),
    "hydra beside the script": (
        {
            "train.py": "hydra.main(config_path='.', config_name='config')",
            "config.yaml": "defaults:\n  - db: small\n_target_: net.Net  # other",
            "db/small.yaml": "",
            "net.py": "class Net: pass",
        },
        ["other.yaml"],
        [],
    ),
    "executed files": (
        {"train.py": "exec(open('configurator.py').read())", "configurator.py": "", "config/small.py": ""},
        ["config/large.py", "sample.py"],
        ["--config=config/small.py"],
    ),
    "names that the code completes": (
        {
            "train.py": "open(f'conf/net_{n}.toml'); import_module(f'nets.{n}'); importlib.import_module('extra')",
            "conf/net_1.toml": "",
            "nets/a/b.py": "",
            "nets/c.py": "",
            "extra.py": "",
        },
        [],
        [],
    ),
    "src layout and namespace package": (
        {"scripts/train.py": "from space.lungs import net", "src/space/lungs/net.py": "", "src/space/lungs/a.ini": ""},
        ["pyproject.toml", "scripts/other.py", "tests/test_net.py"],
        [],
    ),
}


@pytest.mark.parametrize("kind", PROJECTS)
def test_what_a_project_needs_travels_and_nothing_else(kind):
    travelling, staying, arguments = PROJECTS[kind]
    write(travelling | dict.fromkeys(staying, ""))
    main = next(iter(travelling))
    packed = pack(arguments_override(arguments), main=main)
    assert names(packed) == travelling.keys() and packed.words("there") == ["--script", f"there/{main}"]


def test_a_file_with_only_neighbours_is_packed_as_by_earlier_releases():
    """Their sites take no other files, and the order is part of the digests."""
    texts = {
        "mine.py": "from nets import generator\nimport torch, others.inner\nNAMES = 'idle', 'idle.pt', '.', 'data'",
        "nets.py": "def generator():\n    import mine, layers",
        "layers.py": "",
    }
    write({f"sub/{name}": text for name, text in {**texts, "idle.py": "", "a.yaml": "", "data/a.png": ""}.items()})
    packed = packing.pack("sub/mine.py:generator=G", degan.settings.load("demo"))
    assert list(packed.files.items()) == [(name, text.encode()) for name, text in texts.items()]
    assert packed.words("there") == ["--code", "there/mine.py:generator=G"]


WITHHELD = {
    "lib/.env": "",
    "lib/.cache/a.py": "",
    "lib/secrets.yaml": "",
    "lib/api_keys.py": "",
    "lib/wandb.yaml": "wandb_api_key: 0123abcd",
    "lib/nodes.yaml": "peers: ['redis://:hunter2@a:6379']",
    "lib/hamburg.invite": "",
    "lib/worker.key": "",
    "lib/env/pyvenv.cfg": "",
    "lib/env/lib/a.py": "",
    "lib/run/experiment.yaml": "",
    "lib/run/w3/code/a.py": "",
    "lib/run/w3/log.txt": "",
    "lib/a.study/passwords.json": "",
    "lib/a.study/a.yaml": "",
    "lib/scans/labels.yaml": "",
}


@pytest.fixture
def with_secrets():
    write({"train.py": "import lib", "lib/__init__.py": "", "lib/vocab.json": "", "../outside/a.py": "", **WITHHELD})
    for name, target in {"a.py": "../../outside/a.py", "out": "../../outside", "b.yaml": ".env", "loop": "."}.items():
        Path("lib", name).symlink_to(target)


@pytest.mark.usefixtures("with_secrets")
def test_data_and_secrets_stay_even_if_the_script_names_them():
    write({"train.py": f"import lib\nNAMES = {[*WITHHELD, 'lib/vocab.json', '../outside', 'lib/out/a.py']}"})
    assert names(pack("data.root=[lib/scans, elsewhere]")) == {"train.py", "lib/__init__.py", "lib/vocab.json"}
    packed = for_study("data.root=[lib/scans, elsewhere]")
    assert names(packed) == {"train.py", "lib/__init__.py"}
    reasons = {name: why for why, listed in packed.left_out.items() for name in listed}
    assert reasons["lib/scans"] == "the data root" and reasons["lib/wandb.yaml"] == file_kinds.SECRET
    assert reasons["lib/vocab.json"] == packing.OTHER_TYPE and "lib/vocab.json" in "\n".join(packed.plan)


@pytest.mark.slow
@pytest.mark.usefixtures("with_secrets")
@pytest.mark.parametrize(
    ("include", "added"),
    [
        ("lib", {"lib/vocab.json"}),
        ("lib/scans", {"lib/scans/labels.yaml"}),
        ("'**/*.json'", {"lib/vocab.json"}),
        ("lib/.env, lib/out", {"lib/.env", "lib/out/a.py"}),
    ],
)
def test_only_its_own_path_sends_a_secret_or_a_link(include, added):
    overrides = f"project.include=[{include}]", "data.root=lib/scans"
    assert names(for_study(*overrides)) == {"train.py", "lib/__init__.py", *added}
    assert names(pack(*overrides)) == {"train.py", "lib/__init__.py", "lib/vocab.json", *added}


def test_a_data_root_that_is_a_package_sends_only_its_modules():
    write({"train.py": "import data", "data/__init__.py": "", "data/a/load.py": "", "data/a/labels.yaml": ""})
    assert names(pack("data.root=data")) == {"train.py", "data/__init__.py", "data/a/load.py"}


def test_an_empty_folder_is_not_listed_as_left_out():
    write({"train.py": "", "notes/a.txt": ""})
    Path("runs").mkdir()
    assert list(pack().left_out.values()) == [["notes"]]


def test_exclude_wins():
    write({"train.py": "import lib.a, local", "local.py": "", "lib/a.py": "", "lib/logs/a.yaml": "", "lib/b.json": ""})
    packed = pack("project={include: [lib/b.json], exclude: [logs/, local.py, 'lib/*.json']}")
    assert names(packed) == {"train.py", "lib/a.py"} and "lib/logs" in packed.left_out["project.exclude"]


@pytest.mark.parametrize(
    ("setting", "named"),
    [
        *((f"project.include=[{path}]", "project.include") for path in ("absent", "../here", "/")),
        ("project.include=[fast.so]", "fast.so"),
        ("project.max_mb=0.001", "project.max_mb.*lib/large.py"),
    ],
)
def test_errors_name_their_cause(setting, named):
    write({"train.py": "import lib", "lib/large.py": "#" * 2000, "fast.so": ""})
    with pytest.raises(UsageError, match=named):
        pack(setting)


def test_a_second_copy_leaves_no_stale_module_and_keeps_the_results():
    copy = Path("copy")
    remote_copy.write(copy, {"train.py": b"A = 1", "old/deep/net.py": b"", "conf/a.yaml": b""})
    write(dict.fromkeys(["copy/conf/best.pt", "copy/old/deep/__pycache__/net.pyc", "copy/__pycache__/train.pyc"], ""))
    remote_copy.write(copy, {"train.py": b"A = 2"})
    left = {path.relative_to(copy).as_posix() for path in copy.rglob("*")}
    assert left == {"train.py", "conf", "conf/best.pt", remote_copy.RECORD}
    assert (copy / "train.py").read_text() == "A = 2"


def test_a_copy_imports_from_its_src_folder_and_stays_in_the_working_directory(monkeypatch):
    write({"scripts/train.py": "import lungs", "src/lungs/__init__.py": ""})
    remote_copy.write(Path("../copy"), pack(main="scripts/train.py").files)
    monkeypatch.setattr(sys, "path", list(sys.path))
    monkeypatch.setenv("PYTHONPATH", "other")
    remote_copy.extend_import_path("../copy/scripts/train.py")
    assert os.environ["PYTHONPATH"].split(os.pathsep) == [sys.path[0], "other"] and sys.path[0].endswith("copy/src")
    assert remote_copy.enter("../copy/scripts/train.py", Path("run"), settings_of("scripts/train.py")) is None


def test_a_script_that_opens_its_files_works_in_a_copy_in_its_run():
    write({"train.py": "open('conf/a.yaml')", "conf/a.yaml": "rate: 2"})
    here, settings = Path.cwd(), settings_of("train.py", "data.root=scans", "security.folder=keys")
    remote_copy.write(Path("job/project"), pack().files)
    assert remote_copy.enter("job/project/train.py", Path("job"), settings) is None

    script, entered = remote_copy.enter("job/project/train.py", Path("run"), settings)
    assert Path.cwd() == here / "run/project" == Path(script).parent and Path("conf/a.yaml").read_text() == "rate: 2"
    assert (entered.data.root, entered.security.folder) == (str(here / "scans"), str(here / "keys"))


def git(*words):
    subprocess.run(["git", "-c", "user.name=a", "-c", "user.email=a@b", *words], check=True, capture_output=True)


def track(texts, folder="."):
    write(texts)
    for words in (["init"], ["add", "."], ["commit", "-m", "a"]):
        git("-C", folder, *words)


def test_packages_and_named_sources_travel_whole_but_not_to_a_study():
    code = {"train.py": "import speech; load('ops/act.cu'); open(f'configs/{name}.json')", "speech/__init__.py": ""}
    extras = dict.fromkeys(["speech/data/words", "ops/act.cu", "ops/act.h", "a.json", "configs/b.json"], "{}")
    write(code | extras | {"rows.json": '[{"age": 3}]', "text.txt": "", "scans/1.json": "{}", "idle.json": "{}"})
    packed = pack(arguments_override(["--config=a.json", "rows.json", "text.txt", "scans"]))
    assert names(packed) == {*code, *extras} and not packed.notes and "speech" not in str(packed.left_out)
    assert for_study().files.keys() == code.keys()


@pytest.mark.slow
def test_a_checkout_sends_what_git_tracks_but_no_secrets_or_data():
    travelling = {
        "tools/train.py": "import lib",
        "lib/__init__.py": "",
        "prompts/ä b.txt": "",
        "vocab.json": '{"token": 5}',
        "data/prepare.py": "token = next(words)",
    }
    staying = {
        **dict.fromkeys([*WITHHELD, "gone.txt", "a.CSV", "a.png", "data/notes.txt", "fast.so", "a\nb"], ""),
        **WITHHELD,
        ".gitignore": "local.json",
        "lib/local.json": "",
        "weights": "\0",
        "plugin/__init__.py": "from . import credentials",
        "plugin/credentials.py": "",
        "kaggle.json": '{"key": "0123456789abcdef0123456789abcdef"}',
        "upload.py": "PASSWORD = 'hunter2'",
        "job.sh": "export HF_TOKEN=abc",
    }
    track({"third/ops/kernel.cu": ""}, "third/ops")
    git("init")
    git("submodule", "add", "./third/ops", "third/ops")
    track(travelling | staying)
    write({"lib/new.json": "", "untracked.txt": ""})
    os.remove("gone.txt")
    packed = pack("data.root=lib/scans", main="tools/train.py")
    assert names(packed) == {*travelling, "third/ops/kernel.cu", "lib/new.json"}
    assert {"kaggle.json", "upload.py", "job.sh"} < set(packed.left_out[file_kinds.SECRET])


@pytest.mark.slow
def test_extras_that_do_not_fit_or_that_git_cannot_list_are_no_error(monkeypatch):
    track({"train.py": "open('z.txt')", "z.txt": "a" * 900, "a.txt": "a" * 800, "old/a.py": "", "old/b.py": "#" * 900})
    for packed in pack("project.max_mb=0.002"), pack(room_mb=0.002):
        assert names(packed) == {"train.py", "z.txt"} and "project.max_mb): a.txt, old/a.py" in str(packed.plan)
    assert names(for_study()) == {"train.py"}
    monkeypatch.setenv("PATH", "")
    assert names(pack()) == {"train.py"} and "git" in pack().plan[-1]


@pytest.mark.parametrize("installed", ["mel.py", "unrelated.py"])
def test_an_installed_package_completes_its_copy(monkeypatch, installed):
    write({"train.py": "import speech", "speech/__init__.py": "", "speech/mel.py": "", "speech/a/mel.npy": ""})
    write({f"../site/speech/{name}": "installed" for name in ("__init__.py", installed, "a/mel.npy")})
    copy = Path("../copy").resolve()
    remote_copy.write(copy, pack().files)
    monkeypatch.setattr(sys, "path", [str(copy), "../site", *sys.path])
    remote_copy.extend_import_path("../copy/train.py")
    assert (copy / "speech/a/mel.npy").exists() == (installed == "mel.py") and "speech" in pack().plan[-1]
    assert not (copy / "speech/mel.py").read_text()
    remote_copy.remove(copy)
    assert not os.listdir(copy) and Path("../site/speech/a/mel.npy").exists()


def test_a_result_survives_an_upload_of_the_same_name():
    copy = Path("copy")
    write({f"copy/{remote_copy.RECORD}": '["a.json"]', "copy/a.json": "0.4.0", "copy/state.json": "result"})
    files = dict.fromkeys(["a.json", "state.json", "scores.json"], b"first")
    remote_copy.write(copy, files)
    assert (copy / "a.json").read_text() == "first"
    write({"copy/scores.json": "result", "copy/a.json": "result"})
    remote_copy.write(copy, files | {"a.json": b"edited"})
    assert (copy / "a.json").read_text() == "edited"
    remote_copy.remove(copy)
    assert {path.name: path.read_text() for path in copy.iterdir()} == {"state.json": "result", "scores.json": "result"}


@pytest.mark.parametrize(("copy", "is_shared"), [("runs/job/project", True), ("../mounted", False)])
def test_a_job_reads_the_listed_files_and_finds_the_rest_where_it_started(copy, is_shared):
    rest = dict.fromkeys(["data/cats/1.png", "scans/1.png", "runs/earlier/best.pt"], "")
    write({"tools/train.py": "import data.load; open('a.json')", "a.json": "1", "data/load.py": "", **rest})
    write({"unbuilt/__init__.py": ""})
    here, settings = Path.cwd(), settings_of("tools/train.py")
    remote_copy.write(Path(copy), pack(main="tools/train.py", is_shared=is_shared).files)
    write({"a.json": "2"})
    for _ in range(2):
        os.chdir(here)
        remote_copy.enter(f"{copy}/tools/train.py", Path("runs/job"), settings)
        assert Path("a.json").read_text() == "1" and all(map(os.path.exists, rest)) and any(Path("data").rglob("*.png"))
        assert not Path("runs/job").exists() and not Path("unbuilt").exists()
        shutil.rmtree("scans")
        assert (here / "scans/1.png").exists()


@pytest.mark.parametrize(
    ("line", "setting"),
    [
        ("'../scans'", "seed=1"),
        ("join('..', 'scans')", "seed=1"),
        ("", "data.root=../scans"),
        ("import many", "seed=1"),
    ],
)
def test_a_job_that_would_miss_its_data_in_the_copy_stays_and_says_so(monkeypatch, line, setting):
    monkeypatch.setattr(packing, "MAX_LINKS", 1)
    write({"train.py": f"open('a.yaml'); {line}", "a.yaml": "1", "../scans/a": "", "many/a.py": "", "many/a.png": ""})
    packed = pack(setting, is_shared=True)
    remote_copy.write(Path("job/project"), packed.files)
    write({"a.yaml": "2"})
    assert remote_copy.enter("job/project/train.py", Path("job"), settings_of("train.py")) is None
    assert packed.plan[-1].startswith("warning") and remote_copy.edited(Path("job/project"), Path()) == ["a.yaml"]


@pytest.mark.parametrize(
    ("name", "text", "stays"),
    [
        ("patients.txt", "63,1,4\n" * 40, True),
        ("words.txt", "word\n" * 40, False),
        ("boxes.json", '{"images": [' + '{"id": 1}, ' * 40 + "{}]}", True),
        ("model.json", '{"layers": [{"width": 1}, {"width": 2}]}', False),
        ("env.production", "K=v", True),
        ("env.yaml", "k: v", False),
    ],
    ids=range(6),
)
def test_tables_records_and_environments_stay_whatever_their_suffix(tmp_path, name, text, stays):
    (tmp_path / name).write_text(text)
    assert bool(file_kinds.why_not_unasked(tmp_path / name, is_in_package=False)) == stays


KEY = "m4deup0123456789madeup0123456789"


@pytest.mark.parametrize(
    "line",
    [
        f'WANDB_API_KEY = "{KEY}"',
        f"token: str = '{KEY}'",
        f'wandb.login(key="{KEY}")',
        f'os.environ["COMET_API_KEY"] = "{KEY}"',
        f'os.getenv("NEPTUNE_API_TOKEN", "{KEY}")',
        f'parser.add_argument("--api-key", type=str, default="{KEY}")',
        f'HEADERS = {{"auth": "Bearer {KEY}"}}',
        f'# login("hf_{KEY}")',
        'DB = {"password": "hunter22"}',
        f'HEADERS = {{"Authorization": "Bearer {KEY}"}}',
        f'URL = "https://pacs.example.org/wado?apikey={KEY}"',
        f"# api_key = {KEY}",
        'auth = ("pacs", "hunter22")',
        'DB_PASS = "hunter22"',
        'CONNECTION = "Server=db;Uid=pacs;Pwd=hunter22;"',
        'URL = "postgresql://ann:hunter22@db/lungs"',
    ],
)
def test_a_module_with_a_secret_is_refused_unless_it_is_included(line):
    write({"train.py": "import lib.config", "lib/config.py": f"RATE = 0.1\n{line}"})
    for packer in (for_study, pack):
        with pytest.raises(UsageError, match=r"lib/config\.py.*line 2.*project\.include") as raised:
            packer()
        assert KEY not in str(raised.value) and "hunter22" not in str(raised.value)
        assert "lib/config.py" in packer("project.include=[lib/config.py]").files
    assert "lib/config.py" in pack(is_shared=True).files


def test_the_script_and_its_arguments_are_checked_too():
    write({"train.py": ""})
    for words in (["--api-key", KEY], [f"--hf_token={KEY}"]):
        with pytest.raises(UsageError, match=r"script\.arguments"):
            packing.collect(code_option.as_script("train.py"), settings_of("train.py"), words)
    write({"train.py": f"API_KEY = {KEY!r}"})
    with pytest.raises(UsageError, match=r"train\.py"):
        for_study()


def test_code_that_only_speaks_of_secrets_is_sent():
    lines = [
        'API_KEY = os.environ["WANDB_API_KEY"]',
        'api_key = "YOUR_API_KEY_HERE"',
        'password = "<password>"',
        'API_KEY = "WANDB_API_KEY"',
        'pad_token, token = "<pad>", "sentence"',
        'key = "encoder.layers.10.attention.weight"',
        'secret = "message"',
        'FIRST_PASS = "forward"',
        "api_key = read_key_of_version_2_or_3_from_file()",
        'CONNECTION = f"Uid=pacs;Pwd={password};"',
        'HEADERS = {"Authorization": "Bearer " + token}',
        'FIELDS = ["password", "username"]',
        'URL = f"redis://:{password}@host"',
        'hf_hub_download(revision="0123456789abcdef0123456789abcdef01234567")',
    ]
    write({"train.py": "\n".join(lines)})
    assert names(for_study()) == {"train.py"}
