"""Recognises a script whose processes only the start method `fork` can start."""

import traceback

ADVICE = (
    'multiprocessing imports the script again and pickles the dataset, so train under `if __name__ == "__main__":` '
    'and use no lambda, or begin the script with multiprocessing.set_start_method("fork")'
)


def is_importing_script() -> bool:
    """Whether the fork server is importing the script."""
    return any(frame.name == "import_main_path" for frame in traceback.extract_stack())


def has_failed_to_start(error: BaseException | None) -> bool:
    """Whether an error, or one that it has replaced, arose while the fork server was to start a process."""
    if error is None:
        return False
    files = (frame.f_code.co_filename for frame, _ in traceback.walk_tb(error.__traceback__))
    return any(file.endswith("popen_forkserver.py") for file in files) or has_failed_to_start(error.__context__)
