"""A study of several sites over one relay: invitations, the queue of experiments, and the sites' commands."""
