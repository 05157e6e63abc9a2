"""The entry point `python -m degan.record`."""

from degan.cli.record import main

if __name__ == "__main__":
    raise SystemExit(main())
