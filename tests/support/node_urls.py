"""The two ways to a node, for tests and benchmarks that connect to it themselves."""

from peers.bus.redis.url import RedisUrl


def split_socket(url: str) -> tuple[str, str]:
    """A node's Redis URL for the other workers, and for the node's own worker."""
    node = RedisUrl.of(url)
    return node.far, node.near
