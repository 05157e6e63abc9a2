"""The learners of GANs, with their losses and components."""
