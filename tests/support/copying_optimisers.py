"""SGD on one parameter, and variants that write it from a copy, which they make at their first step."""


class Plain:
    def __init__(self, weight, rate):
        self.weight, self.rate, self.state = weight, rate, {"steps": 0}

    def state_dict(self):
        return self.state

    def load_state_dict(self, state):
        self.state = state

    def copy(self):
        return self.state.setdefault("copy", self.weight.detach().float().clone())

    def step(self):
        self.state["steps"] += 1
        self.move(self.weight.data, -self.rate * self.weight.grad, self.state["steps"])

    def move(self, weight, update, steps):
        weight += update

    def evaluated(self):
        return self.weight.detach()


class Masters(Plain):
    def move(self, weight, update, steps):
        weight.copy_(self.copy().add_(update))


class Lookahead(Plain):
    def move(self, weight, update, steps):
        slow = self.copy()
        weight += update
        if steps % 2 == 0:
            weight.copy_(slow.lerp_(weight, 0.5))


class ScheduleFree(Plain):
    """Defazio et al., 2024: the weight is 0.9 of an average plus 0.1 of the SGD iterate."""

    def evaluated(self):
        return (self.weight.detach() - 0.1 * self.copy()) / 0.9

    def move(self, weight, update, steps):
        average = self.evaluated().lerp_(self.copy().add_(update), 1 / steps)
        weight.copy_(average.lerp_(self.copy(), 0.1))


COPYING = {"masters": Masters, "lookahead": Lookahead, "schedule_free": ScheduleFree}
