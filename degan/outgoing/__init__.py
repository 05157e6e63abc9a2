"""What a worker may send: the policies, the kinds of messages and files, and their fields. It loads no torch."""
