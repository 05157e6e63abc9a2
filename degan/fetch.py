"""The entry point `python -m degan.fetch`."""

from degan.cli.fetch import main

if __name__ == "__main__":
    raise SystemExit(main())
