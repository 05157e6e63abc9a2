"""Class names as folders and CSV cells: usual ones stay, and no reader takes the others for something else."""

import re
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from degan.data.dataset_summary import LeftOut
from degan.data.folder import layout
from degan.data.folder.tree import Folder, ImageFile
from degan.data.guesses import Guesses
from degan.settings.schema.data import Data
from degan.storage.artifacts.class_names import safe_folder_names

# The folders that Hugging Face `datasets` takes for splits.
SPLIT = re.compile(r"(^|[-._ 0-9])(train|training|validation|valid|dev|val|test|testing|eval|evaluation)($|[-._ 0-9])")


@pytest.mark.parametrize(
    "names",
    [
        ["cat", "dog", "Ankle boot", "T cell (CD4+)", "S. aureus", "0_normal", "none"],
        ["0", "7", "10"],
        ["Ödem", "肺炎", "निमोनिया"],
        ["strain", "terrain", "device"],
    ],
)
def test_usual_names_stay(names):
    assert safe_folder_names(names) == names


@pytest.mark.parametrize(
    ("names", "folders"),
    [
        (["T-shirt/top", "../x", "..", ""], ["T-shirt_top", "class_.._x", "class_2", "class_3"]),
        (["=A1", "@x", "+", "-1", "1"], ["class__A1", "class__x", "class_+", "class_-1", "1"]),
        (["007", "1.5", "1e3", "None", "TRUE"], ["class_007", "class_1.5", "class_1e3", "class_None", "class_TRUE"]),
        (["aux", "README.md", "dot."], ["class_aux", "class_README.md", "dot"]),
        (
            ["train", "test tube", "myTest", "hold out"],
            ["trainclass", "testclass tube", "myTestclass", "hold outclass"],
        ),
        (["strain", "contest"], ["strainclass", "contest"]),
        (["Cat", "cat", "a/b", "a_b", "5", "5"], ["Cat", "cat_1", "a_b_2", "a_b", "5", "class_5_5"]),
    ],
)
def test_names_that_a_reader_would_misread_change(names, folders):
    assert safe_folder_names(names) == folders


PIECES = [
    "train",
    "Test",
    "val",
    "dev",
    "tr",
    "ts",
    "set",
    "s",
    "con",
    "1",
    "0",
    "e",
    ".",
    "/",
    "=",
    "-",
    "_",
    " ",
    "É",
]


@pytest.mark.slow
@given(st.lists(st.lists(st.sampled_from(PIECES), max_size=4).map("".join) | st.text(), min_size=2, max_size=6))
def test_any_names_become_distinct_folders_that_are_read_as_classes(names):
    folders = safe_folder_names(names)
    assert len({folder.casefold() for folder in folders}) == len(names)
    for folder in folders:
        assert folder[0].isalnum() and len(folder.encode()) < 200 and folder == folder.rstrip(" .")
        assert not re.search(r'[/\\:*?"<>|;\x00-\x1f]', folder) and not SPLIT.search(folder)

    root = Path("root")
    inner = [Folder(root, name, name, [ImageFile(f"{name}/0.png", name.encode(), 0, 0, 0, 0, 0)]) for name in folders]
    tree = Folder(root, "", "", folders=inner)
    assert layout.find(tree, LeftOut(), Data(name="folder"), Guesses()).names == folders
