"""The entry point `python -m degan.evaluate`."""

from degan.cli.evaluate import main

if __name__ == "__main__":
    raise SystemExit(main())
