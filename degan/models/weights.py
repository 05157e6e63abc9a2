"""Initial weights, drawn explicitly, module by module in order, so that one seed gives one network."""

import math

from torch import nn

NORMS = (nn.BatchNorm1d, nn.BatchNorm2d)
WEIGHTED = (nn.Linear, nn.Conv2d, nn.ConvTranspose2d)


def init_normal(module: nn.Module, std: float = 0.02) -> None:
    """Draw every weight of `module` from N(0, std), every BatchNorm scale from N(1, std); biases are zero.

    Source: Radford et al. 2016 (arXiv:1511.06434), section 4, for the weights; their released code for
    the BatchNorm scales.
    """
    for layer in module.modules():
        if isinstance(layer, WEIGHTED):
            nn.init.normal_(layer.weight, 0.0, std)
        elif isinstance(layer, NORMS):
            nn.init.normal_(layer.weight, 1.0, std)
        if isinstance(layer, WEIGHTED + NORMS) and layer.bias is not None:
            nn.init.zeros_(layer.bias)


def init_uniform(layer: nn.Linear | nn.Conv2d) -> None:
    """Draw weights and biases of one layer from U(-a, a) with a = 1 / sqrt(fan-in).

    Source: torch's default for these layers, which released code uses if it does not initialise them. The formula
    is written out, so the weights do not depend on the release of torch.
    """
    bound = 1.0 / math.sqrt(layer.weight[0].numel())
    nn.init.uniform_(layer.weight, -bound, bound)
    if layer.bias is not None:
        nn.init.uniform_(layer.bias, -bound, bound)


def init_xavier(module: nn.Module) -> None:
    """Draw every weight of `module` from U(-a, a) with a = sqrt(6 / (inputs + outputs)); biases are zero.

    Source: Glorot and Bengio, "Understanding the difficulty of training deep feedforward neural networks" (AISTATS
    2010), equation 16, which the released code of Miyato et al. uses.
    """
    for layer in module.modules():
        if isinstance(layer, WEIGHTED):
            nn.init.xavier_uniform_(layer.weight)
            if layer.bias is not None:
                nn.init.zeros_(layer.bias)
