"""`degan completion bash`: a script that completes commands, options, experiments and files in bash and zsh.

degan completion bash > ~/.local/share/bash-completion/completions/degan
degan completion zsh >> ~/.zshrc
"""

import contextlib
import io
import re

from degan.errors import UsageError
from degan.settings.loading import current_experiments
from degan.utils import console
from launch import commands

SHELLS = ("bash", "zsh")
SCRIPT = """_degan() {
    local word="${COMP_WORDS[COMP_CWORD]}" words="" experiments="%s"
    if [ "$COMP_CWORD" = 1 ]; then
        words="%s"
    else
        case "${COMP_WORDS[1]}" in
%s
        esac
    fi
    COMPREPLY=($(compgen -W "$words" -- "$word"))
    [ "$COMP_CWORD" = 1 ] || COMPREPLY+=($(compgen -f -- "$word"))
}
complete -o filenames -F _degan degan"""


def _parser() -> console.Parser:
    parser = console.Parser(prog="degan completion", description="Print a shell completion script for degan.")
    parser.add_argument("shell", metavar="|".join(SHELLS), help="your shell")
    return parser


@console.command("degan completion")
def main(argv: list[str]) -> int:
    shell = _parser().parse_args(argv).shell
    if shell not in SHELLS:
        raise UsageError(f"{shell}: expected one of {', '.join(SHELLS)}")
    cases = []
    for name in commands.COMMANDS:
        text = _help(name)
        words = re.findall(r"^  (?:-\w, )?(--[a-z-]+)", text, re.MULTILINE)
        if re.search(r"^  (FILE|EXPERIMENT)", text, re.MULTILINE):
            # An experiment file, or the name of a bundled one.
            words.append("$experiments")
        cases.append(f'            {name}) words="{" ".join(words)}" ;;')
    if shell == "zsh":
        print("autoload -U +X bashcompinit && bashcompinit")
    print(SCRIPT % (" ".join(current_experiments()), " ".join(commands.COMMANDS), "\n".join(cases)))
    return 0


def _help(name: str) -> str:
    """Capture a command's `--help` output."""
    output = io.StringIO()
    with contextlib.redirect_stdout(output), contextlib.suppress(SystemExit):
        commands.main([name, "--help"])
    return output.getvalue()
