"""The runtime of `OnEnd`: the workers train alone and exchange once, after the last step."""
