"""A part of a GAN's step that has a state of its own."""

import torch


class Component:
    """Declares its tensors once. Checkpoints, stashes and the check of a capture all read that list.

    They stay at their worker. The guard does not restore them, so a component ignores a batch that is not finite.
    """

    @property
    def tensors(self) -> dict[str, torch.Tensor]:
        """All that training changes, in place, by the names in a checkpoint."""
        raise NotImplementedError

    def note_loaded(self) -> None:
        """Called after `tensors` were overwritten."""

    def after_step(self, batches: int) -> None:
        """Do work that only some steps need; `batches` counts the generator's gradients. It is never captured."""

    def load(self, saved: dict[str, torch.Tensor]) -> None:
        """Take the tensors of a checkpoint or a stash.

        A checkpoint has none if a fork has added the component, or if it has left its site. Then nothing changes.
        """
        if all(name in saved for name in self.tensors):
            for name, tensor in self.tensors.items():
                tensor.copy_(saved[name])
            self.note_loaded()
