"""The threads that carry messages between peers: readers, the sender, and the mailbox."""
