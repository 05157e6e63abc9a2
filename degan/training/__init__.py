"""The learners, their losses and optimisers. `build` makes one; pyproject.toml has the layers of the packages."""
