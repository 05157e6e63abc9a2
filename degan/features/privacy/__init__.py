"""Differential privacy: noisy sums with their recipes and ledger (`privacy.epsilon`), and the accountant of gossip.

For `privacy.epsilon`, start with `noisy_sum` and `recipe`.
"""
