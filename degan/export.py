"""The entry point `python -m degan.export`."""

from degan.cli.export import main

if __name__ == "__main__":
    raise SystemExit(main())
