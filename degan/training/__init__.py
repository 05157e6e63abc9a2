"""The learners, their losses and optimisers, and the conversion between modules and flat vectors."""
