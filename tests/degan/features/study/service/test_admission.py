"""What a site's service checks in attached code before it runs any."""

import pytest

from degan.features.study.service.admission import DeclinedError, missing_packages
from degan.features.study.study_code import StudyCode


def test_only_unconditional_imports_of_other_packages_are_missing():
    main = b"import json, helper, absent_one.inner\nif False:\n    import absent_two\n"
    assert missing_packages(StudyCode({"main.py": main, "helper.py": b""})) == ["absent_one"]


def test_a_package_that_travels_is_not_missing_nor_is_what_its_unused_modules_import():
    files = {
        "main.py": b"import util.images\n",
        "util/images.py": b"",
        "util/get.py": b"import absent",
        "a.yaml": b": [",
    }
    assert missing_packages(StudyCode(files)) == []


@pytest.mark.parametrize("content", [b"def f(:\n", b"\0", b"x = '\xff'\n"])
def test_a_helper_that_does_not_parse_is_declined_by_name(content):
    with pytest.raises(DeclinedError, match="helper.py"):
        missing_packages(StudyCode({"main.py": b"import helper\n", "helper.py": content}))
