"""How hints name commands and options, depending on how the user has started degan."""

import os
import re

# Set by `python -m degan` and `python -m launch`, whose users may not have the console script. Children inherit it.
VARIABLE = "DEGAN_CALLED"
# Set for a worker that was started from an invitation: its user has no settings file and no Redis server. The value
# lists the agreed settings that the site overrides, separated by spaces.
INVITED = "DEGAN_INVITED"
_ARGUMENTS_OF_TRAIN = {"--resume latest": "resume=True", "--resume": "resume=True", "--out": "out="}
_OPTION = re.compile(rf"(?<!\S)(?:{'|'.join(_ARGUMENTS_OF_TRAIN)})(?![\w-])")


def program() -> list[str]:
    """The first words of a command that the user is to paste, such as the one that resumes a run."""
    return os.environ.get(VARIABLE, "").split() or ["degan"]


def resume_option() -> str:
    """How the user resumes this worker. `degan join` always resumes, and has no option for it."""
    return "the same command" if INVITED in os.environ else "--resume latest"


def options_as_arguments(text: str) -> str:
    """Replace the command-line options in a text with the arguments of `degan.train`."""
    return _OPTION.sub(lambda match: _ARGUMENTS_OF_TRAIN[match[0]], text)
