"""Hosts, links and Redis nodes for the simulator. A node is a `MemoryHub`; a process has the name of its host.

Each direction of a link has a delay, a bandwidth, and may be cut. A request over a cut link fails after the timeout of
a real socket.
"""

from collections import Counter
from urllib.parse import urlsplit

from peers import activity
from peers.bus.redis.client import SOCKET_TIMEOUT_S
from peers.errors import BusError, LeaseExpiredError, MessageError, NodeEndedError, SetupError, UnreachableError
from tests.simulator.scheduler import Signal, current, monotonic, sleep
from tests.support.memory_bus import MemoryBus, MemoryHub

RETRY_S = 0.5
# Now and then a reply is late, as after a lost packet.
LATE_CHANCE, LATE_S = 0.01, 0.5


def url_of(host):
    return f"redis://:secret@{host}:6379/0"


class Node(MemoryHub):
    def __init__(self, scheduler):
        super().__init__(lambda: scheduler.now, Signal())
        self.claims = {}
        self.restarts = 0

    def empty(self):
        self.restarts += 1
        for table in (self.streams, self.leases, self.states, self.boards, self.chunks, self.marks, self.claims):
            table.clear()


class Network:
    """`cuts` counts the faults on each pair of a client's host and a server's, and `down` those of each server.
    The servers in `ended` are down as well, and refuse connections.

    `thin` has the bytes per second of each host whose links share one thin line. On a host in `starved`, the
    next thread that finds a lease missing pauses for so many seconds before it acts. A host in `late_states` sees
    each of the next states of a join only after so many seconds, or with None finds it damaged.
    """

    def __init__(self, scheduler, delay_s, bytes_per_s):
        self._scheduler, self._delay_s, self._bytes_per_s = scheduler, delay_s, bytes_per_s
        self._nodes, self._links, self._free_at = {}, {}, {}
        self.cuts, self.down, self.ended = Counter(), Counter(), Counter()
        self.thin, self.starved, self.late_states = {}, {}, {}

    def node(self, host):
        if host not in self._nodes:
            self._nodes[host] = Node(self._scheduler)
        return self._nodes[host]

    def is_open(self, host):
        return not self.down.get(host) and not self.cuts.get((current().process.name, host))

    def reach(self, host):
        """The node of a host, if it answers the calling process. Raises BusError."""
        link = current().process.name, host
        if self.ended[host] == self.down[host] > 0 and not self.cuts[link]:
            raise (BusError if link[0] == host else NodeEndedError)(f"{host} refuses connections")
        if not self.is_open(host):
            sleep(SOCKET_TIMEOUT_S)
            raise BusError(f"{host} does not answer")
        return self.node(host)

    def carry(self, host, size_bytes=0):
        """Wait for a reply of this size."""
        link, draws, now = (current().process.name, host), self._scheduler.random, self._scheduler.now
        if link[0] == host:
            return
        if link not in self._links:
            self._links[link] = self._delay_s * draws.uniform(0.3, 1), self._bytes_per_s * draws.uniform(1, 3)
        delay_s, bytes_per_s = self._links[link]
        if link[0] in self.thin:
            link, bytes_per_s = link[0], self.thin[link[0]]
        self._free_at[link] = max(now, self._free_at.get(link, 0)) + size_bytes / bytes_per_s
        sleep(self._free_at[link] - now + delay_s + (LATE_S if draws.random() < LATE_CHANCE else 0))

    def await_node(self, host, timeout_s, error=None):
        deadline = monotonic() + timeout_s
        while not self.is_open(host):
            if monotonic() >= deadline:
                line = f"{host} has not answered for {timeout_s:g} s"
                raise error(line) if error else UnreachableError(host, line, "start it")
            activity.safe_point()
            sleep(RETRY_S)


class SimulatedBus:
    """Stands in for `RedisBus`: one `MemoryBus` for each node, behind its link."""

    WRITES = (
        "publish",
        "trim",
        "send",
        "post",
        "put_chunks",
        "delete_board",
        "put_state",
        "delete_state",
        "put_finish_mark",
    )

    def __init__(
        self,
        network,
        run,
        worker,
        urls,
        incarnation,
        peers,
        later,
        connect_timeout_s,
        patience_s,
        needs_all,
        newcomers=(),
        **_,
    ):
        self._network, self._patience_s = network, patience_s
        self._hosts = [urlsplit(url).hostname for url in urls]
        self._home = self._hosts[worker]
        for needed in (worker, *(peers if needs_all else ())):
            network.await_node(self._hosts[needed], connect_timeout_s)
        self._own = MemoryBus(network.node(self._home), worker, (), incarnation)
        self._written_in = None

        groups = {}
        for peer in (*peers, *later):
            groups.setdefault(peer if peer in newcomers else self._hosts[peer] or peer, []).append(peer)
        self.servers = tuple(map(tuple, groups.values()))
        self._views = {worker: self._own}
        for group in self.servers:
            self._views |= dict.fromkeys(group, network.node(self._hosts[group[0]]).bus(worker, group, incarnation))
        self.received_bytes = 0
        self._visible_at_s = {}

    def __getattr__(self, name):
        value = getattr(self._own, name)
        if name not in self.WRITES:
            return value

        def write(*arguments, **named):
            self._network.await_node(self._home, self._patience_s, BusError)
            if name in ("publish", "send", "post"):
                self._check_retained()
                self._written_in = self._network.node(self._home).restarts
            value(*arguments, **named)
            self._network.carry(self._home)

        return write

    def _check_retained(self):
        if self._written_in not in (None, self._network.node(self._home).restarts):
            raise LeaseExpiredError("the node has lost entries that this worker had published")

    def acquire_lease(self, *arguments):
        self._network.await_node(self._home, self._patience_s, BusError)
        return self._own.acquire_lease(*arguments)

    def renew_lease(self, *arguments, **named):
        self._network.reach(self._home)
        self._check_retained()
        return self._own.renew_lease(*arguments, **named)

    def release_lease(self):
        if self._network.is_open(self._home):
            self._own.release_lease()

    def release_lease_at_death(self):
        current().process.watched.add(self)

    def get_claims(self, numbers):
        return {number: one for number, one in self._network.reach(self._home).claims.items() if number in numbers}

    def put_claim(self, peer, claim):
        self._network.reach(self._hosts[peer]).claims[self.worker] = claim

    @property
    def unlocated_peers(self):
        return [peer for group in self.servers for peer in group if self._hosts[peer] is None]

    def set_peer_url(self, peer, url):
        if peer in self._views and peer != self.worker:
            self._hosts[peer] = urlsplit(url).hostname
            self._views[peer]._hub = self._network.node(self._hosts[peer])

    def _read(self, peer, ask):
        host, view = self._hosts[peer], self._views[peer]
        if host is None:
            return ask(view)
        try:
            self._network.reach(host)
        except NodeEndedError as error:
            raise BusError(str(error)) if host == self._home else error from None
        answer = ask(view)
        size_bytes, view.received_bytes = view.received_bytes, 0
        if answer:
            self._network.carry(host, size_bytes)
        self.received_bytes += size_bytes
        return answer

    def follow(self, peer, *arguments):
        self._views[peer].follow(peer, *arguments)

    def disconnect(self, server):
        self._views[self.servers[server][0]].disconnect(0)

    def get_leases(self, server, peers=None):
        leases = self._read(self.servers[server][0], lambda view: view.get_leases(0, peers))
        if peers is None and not all(leases.values()):
            sleep(self._network.starved.pop(current().process.name, 0))
        return leases

    def receive(self, server, timeout_s):
        return self._read(self.servers[server][0], lambda view: view.receive(0, timeout_s))

    def poll_rounds(self, queries, *arguments, **_):
        return self._read(min(queries), lambda view: view.poll_rounds(queries, *arguments))

    def get_state(self, peer, *arguments):
        return self._read(peer, lambda view: view.get_state(peer, *arguments))

    def retains(self, peer, *arguments):
        return self._read(peer, lambda view: view.retains(peer, *arguments))

    def latest_incarnation(self, peer):
        self._views.setdefault(peer, self._network.node(self._hosts[peer]).bus(self.worker, (), self.incarnation))
        return self._read(peer, lambda view: view.latest_incarnation(peer))

    def latest_sequence(self, peer, *arguments):
        return self._read(peer, lambda view: view.latest_sequence(peer, *arguments))

    def ping(self, peer, size_bytes):
        self._network.reach(self._hosts[peer])
        self._network.carry(self._hosts[peer], 2 * size_bytes)

    def fetch_round(self, peer, *arguments):
        return self._read(peer, lambda view: view.fetch_round(peer, *arguments))

    def stream_round(self, peer, *arguments):
        for query in (one for one in arguments if getattr(one, "board", None) == self.incarnation):
            if (peer, query) not in self._visible_at_s:
                delay_s = next(self._network.late_states.get(current().process.name, iter(())), 0)
                if delay_s is None:
                    raise MessageError("malformed", "the state is damaged")
                self._visible_at_s[peer, query] = monotonic() + delay_s
            if monotonic() < self._visible_at_s[peer, query]:
                return
        # A worker also reads the final model of one that it does not follow.
        self._views.setdefault(peer, self._network.node(self._hosts[peer]).bus(self.worker, (), self.incarnation))
        yield from self._read(peer, lambda view: list(view.stream_round(peer, *arguments)))

    def get_finish_marks(self):
        nodes = [self._network.node(host) for host in self._hosts if self._network.is_open(host)]
        marks = {worker: mark for node in nodes for worker, mark in node.marks.items() if mark}
        # After a renumbering, another node may hold an earlier mark of the same number.
        for worker, host in enumerate(self._hosts):
            if self._network.is_open(host) and (mark := self._network.node(host).marks.get(worker)):
                marks[worker] = mark
        return marks

    def get_chunks(self, round, wanted, entry_bytes, wait_s, check):
        """All requests are in flight at once, so only the last one for each board costs a delay."""
        last = {query.board: query for query in wanted}
        for query in wanted:
            host, view = self._hosts[query.peer], self._views[query.peer]
            if not self._network.is_open(host):
                sleep(RETRY_S)
                yield query, None
                continue
            (answer,) = view.get_chunks(round, [query], entry_bytes, wait_s, check, RETRY_S)
            if query == last[query.board]:
                self._network.carry(host, entry_bytes)
            yield answer

    def close(self):
        current().process.watched.discard(self)
        for view in self._views.values():
            view.close()


class SimulatedVisitor:
    """Stands in for `Visitor`."""

    def __init__(self, network, *_):
        self._network = network

    def connect(self, url, timeout_s, log):
        self._network.await_node(urlsplit(url).hostname, timeout_s)

    def members(self, url, field):
        node = self._network.reach(urlsplit(url).hostname)
        leases = [lease for lease, expires in node.leases.values() if node.clock() < expires]
        return [(one, node.states.get((one.worker, one.incarnation), {}).get(field, b"")) for one in leases]

    def claim(self, url, number, request):
        self._network.await_node(urlsplit(url).hostname, 0, SetupError)
        return self._network.node(urlsplit(url).hostname).claims.setdefault(number, request) is request

    def withdraw(self, url, number):
        self._network.node(urlsplit(url).hostname).claims.pop(number, None)

    def close(self):
        pass
