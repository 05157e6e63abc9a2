"""The entry point `python -m degan.report`."""

from degan.cli.report import main

if __name__ == "__main__":
    raise SystemExit(main())
