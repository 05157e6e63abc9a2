"""The entry point `python -m degan.privacy`."""

from degan.features.privacy.command import main

if __name__ == "__main__":
    raise SystemExit(main())
