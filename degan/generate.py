"""The entry point `python -m degan.generate`."""

from degan.cli.generate import main

if __name__ == "__main__":
    raise SystemExit(main())
