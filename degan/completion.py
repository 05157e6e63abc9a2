"""The entry point `python -m degan.completion`."""

from degan.cli.completion import main

if __name__ == "__main__":
    raise SystemExit(main())
