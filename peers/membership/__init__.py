"""Who takes part in a run: leases, the rendezvous, joining, leaving and healing. `lifecycle` is the entry point."""
