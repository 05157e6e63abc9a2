"""The entry point `python -m degan.examples`."""

from degan.cli.examples import main

if __name__ == "__main__":
    raise SystemExit(main())
