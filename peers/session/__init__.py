"""Sessions with peers: reader and sender threads, leases, rendezvous, waiting and state transfer."""
