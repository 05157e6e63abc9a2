"""The Redis keys of a run. All begin with `degan:{run}:{worker}:`, except for the two below the table.

| key                        | type   | writer           | readers    | content and lifetime                       |
| -------------------------- | ------ | ---------------- | ---------- | ------------------------------------------ |
| lease                      | string | the worker       | all        | PX lease, renewed by the heartbeat         |
| <incarnation>:out          | stream | the worker       | all        | exact MAXLEN; EXPIRE, renewed              |
| <incarnation>:to:<peer>    | stream | the worker       | the peer   | exact MAXLEN; EXPIRE, renewed              |
| <incarnation>:board[:name] | stream | the worker       | all or one | exact MAXLEN; EXPIRE, renewed              |
| <incarnation>:state        | hash   | the worker       | all        | EXPIRE, renewed                            |
| incarnation                | string | the worker       | itself     | latest incarnation, board keys; EXPIRE     |
| news                       | string | the worker       | observers  | the latest statistics; EXPIRE              |
| notice                     | string | a refused worker | all        | EXPIRE, some seconds                       |
| finished                   | string | the worker       | all        | EXPIRE, set by the writer                  |
| <name>:finished            | string | the worker       | all        | a report or another mark; EXPIRE, as above |
| stop                       | string | an observer      | the worker | EXPIRE, ten minutes                        |
| doctor:<token>:<type>      | any    | node checks      | themselves | EXPIRE, a minute; deleted after use        |

A worker that was not planned claims its number as `degan:{run}:join:{number}` on a member's node, for a minute.

In a run with a shared secret, a finished worker writes `degan-node:{run}:{worker}` to the first database of its node
(`launch.hosts.keeper.finish_key`). That string expires with `finished`. The keepers of the nodes read it, to stay up
for a peer that has not finished.

Otherwise a worker writes only under its own number, on its own node's Redis. The incarnation in the key lets every
reader detect a restarted worker, or a Redis that lost its data. Without it, a cursor that is ahead of a new stream of
the same name would block forever without an error.
"""

# The TTL of a worker's keys in seconds, reset at each lease renewal.
KEY_TTL_S = 3600


class Keys:
    def __init__(self, run: str):
        self.run = run

    def lease(self, worker: int) -> str:
        return f"degan:{self.run}:{worker}:lease"

    def out(self, worker: int, incarnation: str) -> str:
        return f"degan:{self.run}:{worker}:{incarnation}:out"

    def direct(self, worker: int, incarnation: str, peer: int) -> str:
        return f"degan:{self.run}:{worker}:{incarnation}:to:{peer}"

    def board(self, worker: int, incarnation: str, name: str = "") -> str:
        return f"degan:{self.run}:{worker}:{incarnation}:board" + (f":{name}" if name else "")

    def state(self, worker: int, incarnation: str) -> str:
        return f"degan:{self.run}:{worker}:{incarnation}:state"

    def incarnation(self, worker: int) -> str:
        return f"degan:{self.run}:{worker}:incarnation"

    def news(self, worker: int) -> str:
        return f"degan:{self.run}:{worker}:news"

    def notice(self, worker: int) -> str:
        return f"degan:{self.run}:{worker}:notice"

    def finished(self, worker: int | str, name: str = "") -> str:
        # All marks have one suffix, by which a relay keeps them across a restart.
        return f"degan:{self.run}:{worker}:" + (f"{name}:finished" if name else "finished")

    def report(self, worker: int) -> str:
        return self.finished(worker, "report")

    def stop(self, worker: int) -> str:
        return f"degan:{self.run}:{worker}:stop"

    def claim(self, number: int) -> str:
        return f"degan:{self.run}:join:{number}"

    def probe(self, worker: int, token: str, kind: str) -> str:
        return f"degan:{self.run}:{worker}:doctor:{token}:{kind}"

    def everything(self) -> str:
        """Return a SCAN pattern for all keys of the run. Run names contain no glob characters."""
        return f"degan:{self.run}:*"
