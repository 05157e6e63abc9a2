"""The entry point `python -m degan.predict`."""

from degan.cli.predict import main

if __name__ == "__main__":
    raise SystemExit(main())
