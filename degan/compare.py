"""The entry point `python -m degan.compare`."""

from degan.cli.compare import main

if __name__ == "__main__":
    raise SystemExit(main())
