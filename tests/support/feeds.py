"""Entries to a mailbox, as a reader thread hands them on."""

from peers.errors import MessageError
from peers.types import StreamEntry
from peers.vectors.buffers import BufferPool
from peers.wire.assembler import Decoder


class Feed:
    """Decodes entries for a mailbox."""

    def __init__(self, layout, mailbox):
        self._decoder, self._mailbox = Decoder(layout, BufferPool()), mailbox

    def __call__(self, entry):
        try:
            received = self._decoder.feed(entry)
        except MessageError as error:
            self._mailbox.refuse(entry.sender, entry.incarnation, error)
            return
        if received is not None:
            self._mailbox.feed(received)


def as_read(layout, sender, entries):
    """The message that others read from the entries of one that `sender` publishes."""
    decoder = Decoder(layout, BufferPool())
    found = [
        decoder.feed(StreamEntry(sender, "a", number, True, header, bytes(payload)))
        for number, (header, payload) in enumerate(entries, 1)
    ]
    return found[-1]
