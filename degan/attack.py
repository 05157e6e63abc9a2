"""The entry point `python -m degan.attack`."""

from degan.features.attack.command import main

if __name__ == "__main__":
    raise SystemExit(main())
