"""Exchange of vectors between workers over Redis Streams, with no parameter server.

This package handles only flat float32 vectors and bytes, and can be used without the rest of degan. A worker opens a
bus (`peers.bus.redis.bus.RedisBus`), joins the rendezvous (`peers.membership.rendezvous.Rendezvous`: `claim`, then
`meet`), and then calls `peers.exchange.exchange.Exchange.exchange(gradient)` once per round.
`peers.averaging` wraps these steps for a custom training loop.

There are three communication patterns: all-to-all (`peers.exchange`), gossip on a graph (`peers.neighbours`), and
rounds with a leader (`peers.rounds`). They use these terms:

* outbox: the stream of a worker's messages, which every peer reads in order.
* board: a stream that keeps only a worker's latest states, by round. `peers.board` uses one outside of a pattern.
* state: a set of named vectors. A helper is the peer that sends its state to a joining worker.
* follow: to read a peer's streams.
"""
