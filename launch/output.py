"""The log of a launcher command, with `--quiet` and `--log-json`. `degan.utils.logs` defines the kinds of lines."""

from degan.utils.logs import LEVELS, JsonLines, Log, TerminalHandler


class Output(Log):
    """A log that also shows the progress of workers.

    Args:
        is_quiet: no stages and no progress on the screen.
        is_json: each line on the screen is a JSON object.
    """

    def __init__(self, is_quiet: bool = False, is_json: bool = False) -> None:
        screen = TerminalHandler()
        if is_json:
            screen.setFormatter(JsonLines())
        screen.setLevel(LEVELS["event" if is_quiet else "stage"])
        super().__init__(screen)
        self.is_quiet = is_quiet
        self.is_json = is_json

    def progress(self, text: str) -> None:
        """Show a worker's progress on the screen only, since the worker's own log.txt already has it."""
        if not self.is_quiet:
            self._terminal.handle(self._record("progress", text, {}))
