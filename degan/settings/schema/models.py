"""The networks, and how the workers train them."""

from typing import Annotated, Literal

import msgspec

from degan.errors import SettingsError
from degan.settings.schema.base import AgreedIfSet, Fraction, Natural, Positive, Rate, Settings, Weight, Width

HUB_NAME = r"^[A-Za-z0-9][\w.-]{0,95}/[A-Za-z0-9][\w.-]{0,95}\Z"
RESNET = "timm/resnet18.a1_in1k"
EFFICIENTNET = "timm/efficientnet_lite0.ra_in1k"
DINOV2 = "facebook/dinov2-small"

Latent = Width
"""Dimension of the latent vector."""
ImageSize = Annotated[int, msgspec.Meta(ge=4, le=256)]
"""Height and width in pixels. Other images are resized by `data.fit`."""
CustomImageSize = Annotated[int, msgspec.Meta(ge=4, le=1024)]
"""Height and width in pixels of the images of built-in datasets. Custom data keeps its size."""
Features = Annotated[str, msgspec.Meta(pattern=HUB_NAME, description="a name on the hub, as owner/model")]
"""The frozen ResNet-18, by its name on the Hugging Face hub."""


class Lsgan(Settings, frozen=True, tag_field="name", tag="lsgan"):
    """FeGAN's LSGAN: dense to 128 maps, two up-sampling convolutions; 1,049,729 + 98,113 values on MNIST."""

    latent: Latent = 100
    image_size: Literal[32, 64] = 32
    """Height and width in pixels. Other images are resized by `data.fit`."""
    norm_eps: Rate = 0.8
    """Epsilon of the BatchNorm layers; the released FeGAN code has this large one."""


class Dcgan(Settings, frozen=True, tag_field="name", tag="dcgan"):
    """Transposed-convolution DCGAN; `width` is the number of maps at the largest resolution."""

    latent: Latent = 64
    width: Width = 32
    """Feature maps at the largest resolution. Deeper layers have multiples of it."""
    image_size: Literal[32, 64] = 32
    """Height and width in pixels. Other images are resized by `data.fit`."""
    grown_from: AgreedIfSet[tuple[Literal[32], ...]] = ()
    """The smaller sizes from which the generator [has grown](resuming.md#growing-a-model)."""


class Mlp(Settings, frozen=True, tag_field="name", tag="mlp"):
    """Lipizzaner's four-layer MLP; also the model for two-dimensional points."""

    latent: Latent = 64
    hidden: Width = 256
    """Units in each hidden layer."""
    image_size: ImageSize = 28


class Degan(Settings, frozen=True, tag_field="name", tag="degan"):
    """The DEGAN paper's convolutional pair for 28 x 28 images, with its biases and BatchNorm trained."""

    latent: Latent = 100
    image_size: Literal[28] = 28
    """Height and width in pixels. Other images are resized by `data.fit`."""


class ResnetGan(Settings, frozen=True, tag_field="name", tag="resnet"):
    """SNGAN's residual pair; `width` is the number of maps at the largest resolution."""

    latent: Latent = 128
    width: Width = 64
    """Feature maps at the largest resolution. With 32 pixels all layers have as many."""
    image_size: Literal[32, 64, 128] = 32
    """Height and width in pixels. Other images are resized by `data.fit`."""


class Projected(Settings, frozen=True, tag_field="name", tag="projected"):
    """A discriminator on frozen pretrained features, and FastGAN's generator; for few images and small machines."""

    latent: Latent = 64
    width: Width = 16
    """The generator's feature maps at 32 pixels."""
    head_width: Width = 64
    """Feature maps of each of the discriminator's heads."""
    image_size: Literal[32, 64, 128, 256, 512] = 32
    """Height and width in pixels. Other images are resized by `data.fit`."""
    features: Features = RESNET
    pixel_head: AgreedIfSet[Annotated[int, msgspec.Meta(ge=0, le=100)]] = 0
    """Weight of an extra head on the pixels, which sees colour and class. The other heads together have weight 1. 0
    disables it."""
    fine_head: AgreedIfSet[bool] = False
    """An extra head judges the finest detail, and the colour and layout of each class. It has weight 1."""
    class_gain: AgreedIfSet[Rate] = 1.0
    """The generator's gains and biases of each class learn this many times faster. In a long run, a high gain
    makes each class collapse, unless it fades."""
    class_gain_fades_after: AgreedIfSet[Natural] = 0
    """After so many steps of the optimiser, that speed-up falls with 1 / steps, until none is left. 0: it stays."""
    noise: AgreedIfSet[bool] = False
    """The generator adds noise to its feature maps, which varies the fine detail. The latent determines the noise."""
    self_modulation: AgreedIfSet[bool] = False
    """The latent scales and shifts the generator's feature maps, so that colours vary as in the real images."""
    min_width: AgreedIfSet[Width] = 8
    """The generator has at least this many feature maps at each resolution."""
    depth: AgreedIfSet[Literal[1, 2]] = 1
    """The generator's convolutions at each resolution."""
    scales: AgreedIfSet[Literal[3, 4, 5]] = 3
    """The discriminator's heads: on the stem of the ResNet and on its first stages. Later stages see larger shapes."""
    two_stages: AgreedIfSet[bool] = False
    """From 128 pixels on: the first 60% of the run trains a generator of 64 pixels, and the rest an upsampler,
    on crops. See [large images](gans.md#large-images)."""
    grown_from: AgreedIfSet[tuple[Literal[32, 64, 128, 256], ...]] = ()
    """The smaller sizes from which the generator [has grown](resuming.md#growing-a-model)."""


class PrivateGenerator(Settings, frozen=True, tag_field="name", tag="private"):
    """A generator from noisy sums, for `privacy.epsilon`; see [Privacy](privacy.md#the-private-recipes)."""

    image_size: Literal[32] = 32
    """Height and width in pixels. Other images are resized by `data.fit`."""
    features: Features = RESNET
    symmetry: Literal["none", "mirror", "dihedral"] = "none"
    """`mirror` if left and right change no class; `dihedral` if no flip or quarter turn does."""
    refine_steps: Annotated[int, msgspec.Meta(ge=0, le=2000)] = 200
    """The steps in which the leader trains the layers that sharpen the shapes."""

    @property
    def latent(self) -> int:
        """Unused: the network derives its latent size from the channels."""
        return 0


class OwnModel(Settings, frozen=True, tag_field="name", tag="own"):
    """Your own generator and discriminator; see [custom models](own-code.md)."""

    latent: Latent = 64
    image_size: CustomImageSize = 32


class GnLenet(Settings, frozen=True, tag_field="name", tag="gn_lenet"):
    """decentralizepy's GN-LeNet: three 5 x 5 convolutions with GroupNorm and one dense layer."""

    image_size: Annotated[int, msgspec.Meta(ge=8, le=256)] = 28
    """Height and width in pixels. Other images are resized by `data.fit`."""


class Cnn(Settings, frozen=True, tag_field="name", tag="cnn"):
    """LEAF's network for FEMNIST: two 5 x 5 convolutions and two dense layers; 1,690,046 values there."""

    image_size: ImageSize = 28


class Resnet(Settings, frozen=True, tag_field="name", tag="resnet"):
    """A residual network for small images; its first stage has `width` maps. ResNet-18 has depth 18 and width 64."""

    depth: Literal[8, 10, 14, 18, 20, 32, 34, 44, 56] = 8
    """Layers, in three stages of equal length; 10, 18 and 34 have four stages."""
    # With 4 maps the CPU's convolutions of torch 2.14 (oneDNN) write beyond their memory.
    width: Annotated[int, msgspec.Meta(ge=8, le=1024, multiple_of=8)] = 16
    """Feature maps of the first stage. Each later stage has twice as many as the one before."""
    norm: Literal["group", "batch"] = "group"
    """GroupNorm, or BatchNorm, whose running statistics are averaged at sync points."""
    image_size: Annotated[int, msgspec.Meta(ge=8, le=256)] = 32
    """Height and width in pixels. Other images are resized by `data.fit`."""


class Pretrained(Settings, frozen=True, tag_field="name", tag="pretrained"):
    """A linear discriminant on the features of a pretrained ResNet-18, from one sum over all sites."""

    image_size: Annotated[int, msgspec.Meta(ge=16, le=512)] = 64
    """Height and width in pixels. Other images are resized by `data.fit`."""
    features: Features = RESNET
    """The name on huggingface.co of a ResNet-18 with torchvision's parameter names."""
    shrinkage: Annotated[float, msgspec.Meta(ge=1e-6, le=1)] = 0.1
    """How far the covariance is moved towards a multiple of the identity."""
    fine_tune: bool = False
    """Then fine-tune the whole network for `run.steps` steps. `optimiser.lr` defaults to 1e-5."""


class PrivateClassifier(Settings, frozen=True, tag_field="name", tag="private"):
    """A dense layer on pretrained features from noisy sums; see [Privacy](privacy.md#the-private-recipes)."""

    image_size: Annotated[int, msgspec.Meta(ge=16, le=512)] = 64
    """Height and width in pixels. Other images are resized by `data.fit`."""
    features: Features = RESNET


class MlpClassifier(Settings, frozen=True, tag_field="name", tag="mlp"):
    """Two dense layers; also the classifier for two-dimensional points."""

    hidden: Width = 256
    """Units in the hidden layer."""
    image_size: ImageSize = 28


class Logistic(Settings, frozen=True, tag_field="name", tag="logistic"):
    """Logistic regression: one dense layer; also for two-dimensional points."""

    image_size: ImageSize = 28


class MatrixFactorisation(Settings, frozen=True, tag_field="name", tag="matrix_factorisation"):
    """Ratings as the product of a user's and a film's factors, with a bias for each; for `movielens`."""

    factors: Width = 20
    """Latent factors per user and per film."""

    @property
    def image_size(self) -> int:
        """Ratings have no pixels."""
        return 0


class OwnClassifier(Settings, frozen=True, tag_field="name", tag="own"):
    """Your own classifier; see [custom models](own-code.md)."""

    image_size: CustomImageSize = 32


class OwnTask(Settings, frozen=True, tag_field="name", tag="task"):
    """Your own model with its loss; see [custom models](own-code.md)."""

    image_size: CustomImageSize = 32
    adversarial: AgreedIfSet[bool] = False
    """The model also trains against your `discriminator`, with a GAN's settings; see [paired
    images](own-code.md#paired-images). `--code` sets it."""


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


MAX_REFRESH_EVERY = 10_000


class Optimiser(Settings, frozen=True):
    """Adam, AdamW, SGD or SOAP: `lr` is a classifier's rate, the other rates and the EMA's decay are a GAN's.

    The schedule and gradient clipping apply to both.
    """

    algorithm: Literal["adam", "adamw", "sgd", "soap"] = "adam"
    """The optimiser of every network, unless [your code](own-code.md) has one. See [SOAP](recipes.md#soap)."""
    lr: Rate = 1e-3
    """Learning rate of a classifier or a custom model."""
    generator_lr: Rate = 2e-4
    """Learning rate of the generator."""
    discriminator_lr: Rate = 2e-4
    """Learning rate of the discriminator."""
    betas: tuple[Fraction, Fraction] = (0.5, 0.999)
    """Adam's decay rates of the first and the second moment. For a classifier or a custom model with `adam` or
    `adamw`, the default is [0.9, 0.999], except in `one_shot`."""
    ema_decay: Fraction = 0.999
    """Decay of the EMA of the generator's weights. Evaluations and samples use the EMA."""
    ema_ramp: AgreedIfSet[Fraction] = 0.0
    """The EMA spans this share of the steps so far, but at least 100, until its decay reaches `ema_decay`. 0: off."""
    decay_after: AgreedIfSet[Natural] = 0
    """After so many steps of an optimiser, its learning rate falls with 1 / sqrt(steps), in addition to `schedule`.
    0: off. Not for `sgd`, which counts no steps."""
    schedule: Literal["linear", "cosine", "late_linear", "two_stages"] | None = None
    """How the learning rates decay to zero by the last step: `linear`, `cosine`, or `late_linear`, which holds them for
    the first half. `two_stages` decays them in each stage of `model.two_stages`. `null` keeps them constant."""
    warm_up: Natural = 0
    """Steps of learning rate warm-up."""
    clip: Weight = 0.0
    """Clips each network's gradient to this norm at each worker. 0: no clipping."""
    mixed_precision: bool | Literal["bfloat16", "float16"] = False
    """The forward passes and the loss run under autocast; the weights stay float32. `true` is `bfloat16` where the
    device has it, else `float16`, with loss scaling. See [GPUs](gpu.md#memory-and-precision)."""
    accumulate: AgreedIfSet[Positive] = 1
    """Batches of `data.batch_size` in one step, which applies the mean of their gradients. Not in `multi_discriminator`
    and `cellular`."""
    weight_decay: AgreedIfSet[Weight | None] = None
    """As in `torch.optim`, also its default: 0.01 for `adamw`, else 0."""
    momentum: AgreedIfSet[Fraction] = 0.0
    """The momentum of `sgd`."""
    lr_scale: AgreedIfSet[Rate] = 1.0
    """A factor on all learning rates, also those of your own optimiser."""
    refresh_every: AgreedIfSet[Annotated[int, msgspec.Meta(ge=1, le=MAX_REFRESH_EVERY)]] = 10
    """The steps between two computations of the eigenvectors of `soap`. Other optimisers ignore it."""
    refresh_delay: AgreedIfSet[Natural] = 0
    """With a delay, a thread computes those eigenvectors, and they are used this many steps later, so that a GPU need
    not wait. It must be below `refresh_every`."""

    @property
    def decay(self) -> float:
        """`weight_decay`, or the default of the torch optimiser."""
        return self.weight_decay if self.weight_decay is not None else 0.01 if self.algorithm == "adamw" else 0.0

    def check(self) -> None:
        """Refuse settings that the chosen optimiser does not use. Raises SettingsError."""
        if self.momentum and self.algorithm != "sgd":
            raise SettingsError(
                f"optimiser.momentum: applies only to sgd ({self.algorithm} uses optimiser.betas); set "
                "optimiser.algorithm: sgd, or leave it out"
            )
        if self.refresh_delay >= self.refresh_every:
            raise SettingsError(
                f"optimiser.refresh_delay: expected less than optimiser.refresh_every ({self.refresh_every}), got "
                f"{self.refresh_delay}; lower it, or raise that"
            )
        if self.decay_after and self.algorithm == "sgd":
            raise SettingsError(
                "optimiser.decay_after: sgd counts no steps; set it to 0, or choose another optimiser.algorithm"
            )


class Regularisation(Settings, frozen=True):
    """Penalties and bounds for the discriminator, augmentation, and the generator's further losses."""

    r1_gamma: Weight = 0.0
    """Weight of the R1 penalty at the real samples. 0 switches it off."""
    r1_every: Annotated[int, msgspec.Meta(ge=0, le=10**6)] = 0
    """Take the R1 penalty in one random step of N, with N times its weight (lazy regularisation). 0: every step."""
    gradient_penalty: Weight = 10.0
    """Weight of the gradient penalty. Only `wasserstein_gp` uses it."""
    weight_clip: Weight = 0.0
    """After each of its steps every weight of the discriminator is clipped to this size. 0: no clipping. Only for
    `wasserstein_gp` and `own`."""
    spectral_norm: bool = False
    """Divide each weight matrix of the discriminator by its largest singular value."""
    augment: tuple[Literal["color", "translation", "cutout", "shift"], ...] = ()
    """Differentiable augmentation of the discriminator's inputs: a list of `color`, `translation`, `cutout` and
    `shift`, a shorter translation with mirrored borders. The generator's gradient flows through it."""
    augment_target: AgreedIfSet[Fraction] = 0.0
    """Each worker augments only as many images as keep its discriminator's [lead](recipes.md#augmentation) at this
    value. 0: all images. Not with custom losses."""
    reconstruction: AgreedIfSet[Weight] = 0.0
    """Weight of the generator's loss for reconstructing each real image from a closed-form latent. 0: off. See [the
    recipe](gans.md#the-projected-gan)."""
    reconstruction_fades_after: AgreedIfSet[Natural] = 0
    """After so many batches of a worker, that weight falls with 1 / batches. 0: it stays."""
    frechet: AgreedIfSet[Weight] = 0.0
    """The strength of the generator's [Frechet loss](gans.md#the-frechet-loss): the norm of its gradient at the
    images, as a multiple of the adversarial one's. 0: off."""
    warm_start: AgreedIfSet[Natural] = 0
    """This many initial batches per worker train the generator by reconstruction alone, at a third of the cost.
    `init_from` skips them, unless you set this beside a `recipe`."""
