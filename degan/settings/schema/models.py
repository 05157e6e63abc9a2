"""The networks, and how the workers train them."""

from __future__ import annotations

from typing import Annotated, Literal

import msgspec

from degan.errors import SettingsError
from degan.settings.schema.base import Fraction, Natural, Positive, Rate, Settings, Weight, Width

HUB_NAME = r"^[A-Za-z0-9][\w.-]{0,95}/[A-Za-z0-9][\w.-]{0,95}\Z"
RESNET = "timm/resnet18.a1_in1k"


class Lsgan(Settings, frozen=True, tag_field="name", tag="lsgan"):
    """FeGAN's LSGAN: dense to 128 maps, two up-sampling convolutions; 1,049,729 + 98,113 values on MNIST."""

    latent: Width = 100
    image_size: Literal[32, 64] = 32
    norm_eps: Rate = 0.8


class Dcgan(Settings, frozen=True, tag_field="name", tag="dcgan"):
    """Transposed-convolution DCGAN; `width` is the number of maps at the largest resolution."""

    latent: Width = 64
    width: Width = 32
    image_size: Literal[32, 64] = 32


class Mlp(Settings, frozen=True, tag_field="name", tag="mlp"):
    """Lipizzaner's four-layer MLP; also the model for two-dimensional points."""

    latent: Width = 64
    hidden: Width = 256
    image_size: Annotated[int, msgspec.Meta(ge=4, le=256)] = 28


class Degan(Settings, frozen=True, tag_field="name", tag="degan"):
    """The DEGAN paper's convolutional pair for 28 x 28 images, with its biases and BatchNorm trained."""

    latent: Width = 100
    image_size: Literal[28] = 28


class ResnetGan(Settings, frozen=True, tag_field="name", tag="resnet"):
    """SNGAN's residual pair; `width` is the number of maps at the largest resolution."""

    latent: Width = 128
    width: Width = 64
    image_size: Literal[32, 64, 128] = 32


class Projected(Settings, frozen=True, tag_field="name", tag="projected"):
    """A discriminator on frozen pretrained features, and FastGAN's generator; for few images and small machines."""

    latent: Width = 64
    width: Width = 16
    head_width: Width = 64
    image_size: Literal[32, 64, 128, 256] = 32
    features: Annotated[str, msgspec.Meta(pattern=HUB_NAME)] = RESNET
    pixel_head: Annotated[int, msgspec.Meta(ge=0, le=100)] = 0
    class_gain: Rate = 1.0


class PrivateGenerator(Settings, frozen=True, tag_field="name", tag="private"):
    """A generator from eight noisy sums, for `privacy.epsilon`; see [an epsilon for each patient](epsilon.md)."""

    image_size: Literal[32] = 32
    features: Annotated[str, msgspec.Meta(pattern=HUB_NAME)] = RESNET
    symmetry: Literal["none", "mirror", "dihedral"] = "none"
    refine_steps: Annotated[int, msgspec.Meta(ge=0, le=2000)] = 200

    @property
    def latent(self) -> int:
        """The network knows its own, which follows from the channels."""
        return 0


class OwnModel(Settings, frozen=True, tag_field="name", tag="own"):
    """Your own generator and discriminator; see [custom models](own-code.md)."""

    latent: Width = 64
    image_size: Annotated[int, msgspec.Meta(ge=4, le=1024)] = 32


class GnLenet(Settings, frozen=True, tag_field="name", tag="gn_lenet"):
    """decentralizepy's GN-LeNet: three 5 x 5 convolutions with GroupNorm and one dense layer."""

    image_size: Annotated[int, msgspec.Meta(ge=8, le=256)] = 28


class Cnn(Settings, frozen=True, tag_field="name", tag="cnn"):
    """LEAF's network for FEMNIST: two 5 x 5 convolutions and two dense layers; 1,690,046 values there."""

    image_size: Annotated[int, msgspec.Meta(ge=4, le=256)] = 28


class Resnet(Settings, frozen=True, tag_field="name", tag="resnet"):
    """A residual network for small images; its first stage has `width` maps. ResNet-18 has depth 18 and width 64."""

    depth: Literal[8, 10, 14, 18, 20, 32, 34, 44, 56] = 8
    # With 4 maps the CPU's convolutions of torch 2.14 (oneDNN) write beyond their memory.
    width: Annotated[int, msgspec.Meta(ge=8, le=1024, multiple_of=8)] = 16
    norm: Literal["group", "batch"] = "group"
    image_size: Annotated[int, msgspec.Meta(ge=8, le=256)] = 32


class Pretrained(Settings, frozen=True, tag_field="name", tag="pretrained"):
    """A linear discriminant on the features of a pretrained ResNet-18, from one sum over all sites."""

    image_size: Annotated[int, msgspec.Meta(ge=16, le=512)] = 64
    features: Annotated[str, msgspec.Meta(pattern=HUB_NAME)] = RESNET
    shrinkage: Annotated[float, msgspec.Meta(ge=1e-6, le=1)] = 0.1
    fine_tune: bool = False


class PrivateClassifier(Settings, frozen=True, tag_field="name", tag="private"):
    """A dense layer on pretrained features from noisy sums; see [an epsilon for each patient](epsilon.md)."""

    image_size: Annotated[int, msgspec.Meta(ge=16, le=512)] = 64
    features: Annotated[str, msgspec.Meta(pattern=HUB_NAME)] = RESNET


class MlpClassifier(Settings, frozen=True, tag_field="name", tag="mlp"):
    """Two dense layers; also the classifier for two-dimensional points."""

    hidden: Width = 256
    image_size: Annotated[int, msgspec.Meta(ge=4, le=256)] = 28


class Logistic(Settings, frozen=True, tag_field="name", tag="logistic"):
    """Logistic regression: one dense layer; also for two-dimensional points."""

    image_size: Annotated[int, msgspec.Meta(ge=4, le=256)] = 28


class MatrixFactorisation(Settings, frozen=True, tag_field="name", tag="matrix_factorisation"):
    """Ratings as the product of a user's and a film's factors, with a bias for each; for `movielens`."""

    factors: Width = 20

    @property
    def image_size(self) -> int:
        """Ratings have no pixels."""
        return 0


class OwnClassifier(Settings, frozen=True, tag_field="name", tag="own"):
    """Your own classifier; see [custom models](own-code.md)."""

    image_size: Annotated[int, msgspec.Meta(ge=4, le=1024)] = 32


class OwnTask(Settings, frozen=True, tag_field="name", tag="task"):
    """Your own model with its loss; see [custom models](own-code.md)."""

    image_size: Annotated[int, msgspec.Meta(ge=4, le=1024)] = 32


class OwnScript(Settings, frozen=True, tag_field="name", tag="script"):
    """The networks of your own training script; `--script` sets it."""

    @property
    def image_size(self) -> int:
        """The script reads its data itself."""
        return 0


AnyModel = Lsgan | Dcgan | Mlp | Degan | ResnetGan | Projected | PrivateGenerator | OwnModel
AnyClassifier = (
    GnLenet
    | Cnn
    | Resnet
    | Pretrained
    | PrivateClassifier
    | Logistic
    | MlpClassifier
    | MatrixFactorisation
    | OwnClassifier
    | OwnTask
    | OwnScript
)
AnyOwn = OwnModel | OwnClassifier | OwnTask


class Optimiser(Settings, frozen=True):
    """Adam, AdamW or SGD: `lr` is a classifier's rate, the other rates and the EMA's decay are a GAN's.

    The schedule and gradient clipping apply to both.
    """

    algorithm: Literal["adam", "adamw", "sgd"] = "adam"
    lr: Rate = 1e-3
    generator_lr: Rate = 2e-4
    discriminator_lr: Rate = 2e-4
    betas: tuple[Fraction, Fraction] = (0.5, 0.999)
    ema_decay: Fraction = 0.999
    schedule: Literal["linear", "cosine", "late_linear"] | None = None
    warm_up: Natural = 0
    clip: Weight = 0.0
    mixed_precision: bool | Literal["bfloat16", "float16"] = False
    accumulate: Positive = 1
    weight_decay: Weight | None = None
    momentum: Fraction = 0.0
    lr_scale: Rate = 1.0

    @property
    def decay(self) -> float:
        """`weight_decay`; without a value that of torch's class."""
        return self.weight_decay if self.weight_decay is not None else 0.01 if self.algorithm == "adamw" else 0.0

    def check(self) -> None:
        """Raises SettingsError: the algorithm has no use for a setting."""
        if self.momentum and self.algorithm != "sgd":
            raise SettingsError(
                f"optimiser.momentum: belongs to sgd, and {self.algorithm} has optimiser.betas; set "
                "optimiser.algorithm: sgd, or leave it out"
            )


class Regularisation(Settings, frozen=True):
    """Penalties and bounds for the discriminator, augmentation, and the generator's reconstruction loss."""

    r1_gamma: Weight = 0.0
    r1_every: Annotated[int, msgspec.Meta(ge=0, le=10**6)] = 0
    gradient_penalty: Weight = 10.0
    weight_clip: Weight = 0.0
    spectral_norm: bool = False
    augment: tuple[Literal["color", "translation", "cutout"], ...] = ()
    reconstruction: Weight = 0.0
    warm_start: Natural = 0
