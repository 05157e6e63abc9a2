"""Exchange of vectors between workers over Redis Streams, with no parameter server.

This package handles only flat float32 vectors and bytes, and can be used without the rest of degan. A worker opens a
bus (`peers.bus.redis.bus.RedisBus`), joins the rendezvous (`peers.session.rendezvous.Rendezvous`: `claim`, then
`meet`), and then calls `peers.exchange.exchange.Exchange.exchange(gradient)` once per round.
`peers.averaging` wraps these steps for a custom training loop.
"""
