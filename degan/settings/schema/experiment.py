"""One experiment: all blocks together, and the checks that need more than one block.

A block with a `name` (or a split's `kind`) is a tagged union: the tag picks the struct, and the struct says which
other keys are allowed. Models, datasets and modes are looked up by the same tag.
"""

import re
from pathlib import Path
from typing import Annotated, Literal

import msgspec

from degan.errors import SettingsError
from degan.settings.redis_urls import parse
from degan.settings.schema.base import AgreedIfSet, Name, Natural, Positive, Private, Rate, Seconds, Settings
from degan.settings.schema.bus import Bus, Security
from degan.settings.schema.data import POINT_DATASETS, SITE_DATASETS, Data, RunData, Text
from degan.settings.schema.models import (
    AnyClassifier,
    AnyModel,
    AnyOwn,
    Logistic,
    MatrixFactorisation,
    Mlp,
    MlpClassifier,
    Optimiser,
    OwnScript,
    OwnTask,
    Pretrained,
    Projected,
    Regularisation,
)
from degan.settings.schema.modes import Mode
from degan.settings.schema.modes.base import ModeSettings
from degan.settings.schema.modes.federated import Federated
from degan.settings.schema.modes.local import Local
from degan.settings.schema.modes.multi_discriminator import MultiDiscriminator
from degan.settings.schema.modes.one_shot import AtTheEnd
from degan.settings.schema.modes.partial_exchange import PartialExchange
from degan.settings.schema.privacy import Privacy
from degan.settings.schema.project import Project
from degan.settings.schema.run import Run
from degan.settings.schema.script import Script

Kind = Literal["drawings", "photos"]
Exchange = Literal[
    "update_parts",
    "shared_update_parts",
    "gradient_parts",
    "shared_gradient_parts",
    "weight_parts",
    "whole_gradients",
    "none",
]

Device = Annotated[
    str,
    msgspec.Meta(
        pattern=r"^(auto|cpu|(?!auto|cpu|gpu)[a-z]+(:[0-9]{1,4})?)\Z",
        description="auto, cpu, or an accelerator such as cuda, cuda:1 or mps",
    ),
]


class Experiment(Settings, frozen=True, kw_only=True):
    """One experiment file. `peers` lists each worker's Redis in worker order, or counts local workers."""

    name: Name
    """Name of the experiment. It is part of every Redis key and of the default run folder."""
    seed: Natural = 1
    """The random seed. Each worker seeds its own random generators from it."""
    peers: Private[Positive | list[str]] = 1
    """Redis URLs in worker order, one for each worker. `redis://host:6379` is plain, `rediss://` uses TLS, `unix://` is
    a socket. A number instead of a list is for the local launcher. `{relay: URL, seats: [hamburg, berlin]}` gives all
    workers one Redis, the relay of a [study](study.md); `seats` is a list of names or a number. See [the URL of a
    node](hosts.md#the-url-of-a-node)."""
    connect_timeout_s: Private[Seconds] = 30.0
    """How long a worker waits for Redis and its peers at the start, and for a lost peer when it is isolated."""
    device: Private[Device] = "auto"
    """Where the networks are trained: `cpu`, or any accelerator that torch has, such as `cuda`, `cuda:1`, `mps` or
    `xpu`. `auto` is `cuda` if there is one. Without a number a host's GPUs go to its workers in turn. See
    [GPUs](gpu.md)."""
    capture: Private[bool | Literal["auto"]] = "auto"
    """Whether a CUDA GPU records a GAN's step once, and then replays it. `auto` does unless the networks run custom
    code. See [the captured step](gpu.md#the-captured-step)."""
    recipe: Private[Kind | None] = None
    """Gives a GAN [tuned settings](recipes.md) for this kind of images. A value that you give always wins."""
    recipe_exchange: Private[Exchange] = "gradient_parts"
    """With a `recipe`, [what several workers send](recipes.md#exchanges) in `partial_exchange`."""
    recipe_frechet: Private[bool] = False
    """With `recipe: photos`, adds [the Frechet loss](gans.md#the-frechet-loss) if the mode and the loss allow it."""
    recipe_minutes: Private[Rate | None] = None
    """With a `recipe`, [the length](recipes.md#the-length) of a run without `run.steps`, `run.minutes` or
    `run.epochs`."""
    recipe_steps: Private[Positive | None] = None
    """A worker's local steps. They replace `recipe_minutes` where the clock cannot end the run."""
    fitted: Private[tuple[str, ...] | None] = None
    """The settings whose values came from `recipe`. degan writes this list into a run's settings."""
    settings_format: Private[Literal[2]] = 2
    """The format of a run's stored settings. degan writes it."""
    retired_settings: AgreedIfSet[tuple[Literal["lean"], ...]] = ()
    """Removed settings that a stored run's checkpoints and digests still name. degan writes this list."""
    data: Data
    model: AnyModel | None = None
    """The networks of a GAN. Give either this or `classifier`."""
    classifier: AnyClassifier | None = None
    """The classifier, or a custom model."""
    conditional: bool = False
    """Condition the generator and the discriminator on the class label. See [GANs](gans.md)."""
    class_statistics: AgreedIfSet[bool] = False
    """A conditional generator draws each class with the BatchNorm statistics of the sites that hold it. See [the
    recipe](gans.md#the-projected-gan)."""
    keep_local: AgreedIfSet[tuple[str, ...]] = ()
    """Networks, or patterns of tensor names, that stay at their worker: `discriminator`, `classifier.head`, `*.bn*`,
    `last_layer`. See [local parameters](modes/index.md#local-parameters)."""
    init_from: Private[Text | None] = None
    """A run folder, a checkpoint or its `model.safetensors`, whose weights initialise a new run. See [warm
    starts](data.md#warm-starts)."""
    loss: Literal["non_saturating", "least_squares", "hinge", "wasserstein_gp", "own"] = "non_saturating"
    """The adversarial loss. `own` stands for [your two losses](own-code.md#losses); `--code` sets it."""
    discriminator_steps: AgreedIfSet[Annotated[int, msgspec.Meta(ge=1, le=1000)]] = 1
    """Steps of the discriminator for each step of the generator, each on a new batch. See [custom
    GANs](own-code.md#several-discriminator-steps)."""
    regularisation: Regularisation = Regularisation()
    optimiser: Optimiser = Optimiser()
    mode: Mode = PartialExchange()
    """How the workers train together. `name` may also be [that of a paper](modes/index.md#papers-by-name), of a
    [library](modes/index.md#algorithm-library) algorithm or of a custom one."""
    bus: Bus = Bus()
    security: Security = Security()
    privacy: Privacy = Privacy()
    run: Run = Run()
    script: Script = Script()
    project: Project = Project()

    def __post_init__(self) -> None:
        if not self.keep_local and self.mode.keep_local:
            msgspec.structs.force_setattr(self, "keep_local", self.mode.keep_local)
        if self.has_epsilon and self.data.name in SITE_DATASETS:
            values = msgspec.structs.asdict(self.data)
            values.update(private=True)
            msgspec.structs.force_setattr(self, "data", RunData(**values))

    @property
    def has_epsilon(self) -> bool:
        """Whether training is differentially private at the patient level."""
        return self.privacy.epsilon is not None

    @property
    def has_noise(self) -> bool:
        """Whether what a worker sends has noise, by `privacy.epsilon` or `mode.noise`."""
        return self.has_epsilon or self.mode.traits.has_noise

    @property
    def seats(self) -> list[str]:
        """The names of the workers' seats, in worker order; empty unless all seats have names."""
        urls = self.peers if isinstance(self.peers, list) else []
        names = [parse(url, "peers").seat for url in urls]
        return names if all(names) else []

    def name_of(self, worker: int) -> str:
        """A worker's display name: the name of its seat, or `worker 2` if seats have no names."""
        seats = self.seats
        return seats[worker] if 0 <= worker < len(seats) else f"worker {worker}"

    @property
    def unit(self) -> str:
        """What `run.steps` counts, in messages and pages."""
        return "round" if self.mode.traits.has_rounds else "step"

    @property
    def evaluates_apart(self) -> bool:
        """Whether each worker evaluates its own model, and waits for no other; early stopping needs them to agree."""
        mode = self.mode
        return (
            isinstance(mode, PartialExchange)
            and mode.traits.streams
            and bool(mode.slack)
            and not self.run.early_stopping
        )

    @property
    def may_validate(self) -> bool:
        """Whether evaluations may choose a best round; a site may have a validation split that no setting shows."""
        may_have_data = bool(self.data.validation or self.run.early_stopping) or self.data.name in SITE_DATASETS
        return may_have_data and self.run.evaluate_every > 0

    @property
    def is_script(self) -> bool:
        """Whether the user's own script trains, so that degan has neither the networks nor the data."""
        return isinstance(self.classifier, OwnScript)

    @property
    def is_paired(self) -> bool:
        """Whether a custom model trains against a discriminator, on pairs of inputs and targets."""
        return isinstance(self.classifier, OwnTask) and self.classifier.adversarial

    @property
    def has_two_stages(self) -> bool:
        return isinstance(self.model, Projected) and self.model.two_stages

    @property
    def warm_start_batches(self) -> int:
        """Reconstruction alone blurs a trained generator, so `init_from` skips it, unless it overrides a recipe."""
        overrides_recipe = self.recipe is not None and "regularisation.warm_start" not in (self.fitted or ())
        if self.init_from and not overrides_recipe:
            return 0
        return self.regularisation.warm_start

    @property
    def has_discriminator(self) -> bool:
        return self.classifier is None or self.is_paired

    @property
    def has_local_discriminator(self) -> bool:
        return not {"discriminator", "discriminator.*"}.isdisjoint(self.keep_local)

    @property
    def batches_a_step(self) -> int:
        """The batches that one local step draws."""
        return self.optimiser.accumulate * self.discriminator_steps

    @property
    def needs_logits(self) -> bool:
        """Whether a built-in loss or penalty reads the discriminator's outputs."""
        return self.loss != "own" or bool(self.regularisation.r1_gamma)

    @property
    def only_tests(self) -> bool:
        """Whether the worker does not train; a test site's settings must come from `at_site`."""
        return self.run.evaluate_only or self.data.is_test_only

    @property
    def evaluates_once(self) -> bool:
        """Whether the first worker evaluates their common generator for all, because DINOv2 takes long."""
        is_common = isinstance(self.mode, PartialExchange | Federated) and set(self.keep_local) <= {"discriminator"}
        return is_common and self.splits_one_dataset and "dinov2" in self.run.metrics and not self.run.has_verdict

    @property
    def splits_one_dataset(self) -> bool:
        """Whether one dataset is split among the workers, so that the shards depend on their number."""
        return self.data.split.__struct_config__.tag != "own"

    @property
    def tracks_classes(self) -> bool:
        """Whether the generator records the classes that it is trained on; a mixture needs that to choose members."""
        return self.class_statistics or (self.conditional and self.mode.mixes_generators)

    @property
    def tracks_means(self) -> bool:
        """Whether the generator records the mean image of each class; it needs to see real images."""
        return self.class_statistics and bool(self.regularisation.reconstruction)

    @property
    def is_discriminant(self) -> bool:
        """Whether the sum over all sites completes the model: a pretrained classifier that is not fine-tuned."""
        return isinstance(self.classifier, Pretrained) and not self.classifier.fine_tune

    @property
    def why_no_frechet(self) -> str:
        """Why the generator cannot have the Frechet loss; "" if it can."""
        if self.classifier is not None or self.has_epsilon or self.data.name in POINT_DATASETS:
            return "applies only to a GAN of images"
        if self.mode.traits.uses_peer_discriminators:
            return f"in mode {self.mode.__struct_config__.tag} the generator learns only from discriminators"
        if self.loss == "own":
            return "it would change the gradients that your losses may take at gan.fake"
        return ""

    @property
    def why_no_sums(self) -> str:
        """Why the workers cannot compute a sum over all sites before training; "" if they can, or train alone."""
        if isinstance(self.mode, AtTheEnd):
            return "mode.name: in this mode the workers train alone until the end, and take no sum over all sites"
        if self.mode.traits.has_noise:
            return "mode.noise: no noise would protect the sum over all sites"
        return ""

    @property
    def why_no_carry(self) -> str:
        """Why a joiner may take no state besides the shared one; "" if it may."""
        if self.security.study is not None or self.seats:
            return "in a study, a site's own state never leaves it"
        if self.has_noise or self.privacy.has_secure_sum:
            return "neither noise nor a secure sum would protect that state"
        if isinstance(self.mode, Federated) and not self.mode.leader_trains:
            return "a joiner takes the leader's state, and with mode.leader_trains: false it has none"
        return ""

    @property
    def gan(self) -> AnyModel:
        """`model`, for code that only runs with a GAN."""
        assert self.model is not None, "the experiment trains a classifier"
        return self.model

    @property
    def required_classifier(self) -> AnyClassifier:
        """`classifier`, for code that only runs with a classifier."""
        assert self.classifier is not None, "the experiment trains a GAN"
        return self.classifier

    def mode_as[OfMode: ModeSettings](self, kind: type[OfMode]) -> OfMode:
        """The settings of the mode, for code that only runs in that mode."""
        assert isinstance(self.mode, kind), f"{self.mode.algorithm} has no settings of {kind.__name__}"
        return self.mode

    def local_rank(self, worker: int) -> int:
        """The worker's index among the workers on its host, judged by the hosts of their Redis URLs."""
        if worker >= self.places:
            return 0
        if isinstance(self.peers, int):
            return worker
        nodes = [parse(url, "peers") for url in self.peers]
        # The seats of a study share a relay, and each site has its own host.
        return 0 if nodes[worker].seat else [node.host for node in nodes[:worker]].count(nodes[worker].host)

    @property
    def image_size(self) -> int:
        """Height and width of the samples, if they are images."""
        return self.data.size or self._network.image_size

    @property
    def has_own_batch_size(self) -> bool:
        """Whether each worker may choose its batch size; not if workers' discriminators score each other's batches."""
        return not self.splits_one_dataset and not self.mode.traits.uses_peer_discriminators

    def of_run(self, folder: Path) -> Experiment:
        """Return a copy whose data settings refer to the history in this run folder or worker folder."""
        has_history = self.data.name in SITE_DATASETS
        if not (has_history or self.init_from or self.classifier or isinstance(self.model, AnyOwn)):
            return self
        values = msgspec.structs.asdict(self.data)
        values["history"] = str(folder)
        if has_history:
            values["ancestor"] = self.init_from or ""
        return msgspec.structs.replace(self, data=RunData(**values))

    def at_site(self, worker: int) -> Experiment:
        """Return a copy for one worker, with its folder from a `data.root` list and whether it only tests."""
        roots = self.data.site_roots
        if not (roots or self.run.test_sites or self.run.evaluate_only):
            return self
        if roots and worker >= len(roots):
            raise SettingsError(f"data.root: lists {len(roots)} folders, and none for worker {worker}; add it")
        values = msgspec.structs.asdict(self.data)
        values.update({"root": roots[worker], "roots": roots} if roots else {})
        is_outside = self.is_test_site(worker)
        values.update(is_outside=is_outside, test_only=is_outside or self.run.evaluate_only)
        if values.get("history"):
            folder = Path(values["history"])
            run = folder.parent if re.fullmatch("w[0-9]+", folder.name) else folder
            values["history"] = str(run / f"w{worker}")
        return msgspec.structs.replace(self, data=RunData(**values))

    @property
    def _network(self) -> AnyModel | AnyClassifier:
        network = self.classifier if self.model is None else self.model
        assert network is not None, "check has seen that there is one"
        return network

    @property
    def workers(self) -> int:
        """How many workers train together. The test sites, which have the numbers after them, do not count."""
        return self.places - (0 if self.run.evaluate_only else len(self.run.test_sites))

    @property
    def places(self) -> int:
        """How many worker processes the experiment has, test sites included."""
        return self.peers if isinstance(self.peers, int) else len(self.peers)

    @property
    def max_workers(self) -> int:
        """Like `workers`, with the numbers that are kept for workers that were not planned."""
        return self.bus.max_workers or self.workers

    @property
    def max_places(self) -> int:
        """Like `places`, with those numbers too."""
        return self.bus.max_workers or self.places

    @property
    def test_workers(self) -> list[int]:
        """The numbers of the workers of `run.test_sites`."""
        sites = self.run.test_sites
        return sorted({site if isinstance(site, int) else self.seats.index(site) for site in sites})

    def is_test_site(self, worker: int) -> bool:
        return worker in self.test_workers

    @property
    def checkpoint_every(self) -> int:
        """Steps between checkpoints; defaults to `run.snapshot_every`."""
        every = self.run.checkpoint_every
        return self.run.snapshot_every if every is None else every

    def check_networks(self) -> None:
        """Refuse settings from which no network can be built. This is the only check for a stored run.

        Raises:
            SettingsError: names the key.
        """
        if self.model is None and self.classifier is None:
            raise SettingsError("model: missing; give a GAN as model or a classifier as classifier")
        self._check_samples()

    def check(self) -> None:
        """Refuse blocks that do not fit together. This check applies before a run starts.

        Raises:
            SettingsError: names the key.
        """
        if self.peers == []:
            raise SettingsError("peers: empty; list one Redis URL per worker, or give a number for the local launcher")
        self.bus.check(self.workers)
        if self.bus.share != Bus().share and not self.mode.traits.all_reduces:
            raise SettingsError("bus.share: only an all-reduce has shares; set mode.route: all_reduce, or leave it out")
        self.data.check(self.places)
        self.optimiser.check()
        self.check_networks()
        self._check_recipe()
        self._check_flip()
        self._check_train_on_all()
        self._check_size()
        self._check_learner()
        if self.run.evaluate_only:
            return
        self._check_training()
        self._check_pretrained()
        self.mode.check(self)

    def _check_recipe(self) -> None:
        values = {
            "recipe_exchange": self.recipe_exchange != "gradient_parts",
            "recipe_frechet": self.recipe_frechet,
            "recipe_minutes": self.recipe_minutes,
            "recipe_steps": self.recipe_steps,
        }
        keys = ", ".join(key for key, value in values.items() if value)
        if keys and self.recipe is None:
            raise SettingsError(f"{keys}: only for a recipe; set recipe: photos or drawings, or remove them")

    def _check_train_on_all(self) -> None:
        needs_held_out = {
            "a classifier": self.classifier is not None,
            "privacy.epsilon": self.has_epsilon,
            "data.folds": self.data.folds,
            "utility in run.metrics": "utility" in self.run.metrics,
            "fd_dinov2 in run.metrics": "fd_dinov2" in self.run.metrics,
            "run.baseline": self.run.has_verdict and self.conditional,
            self.run.early_stopping: self.run.early_stopping,
        }
        for what, is_set in needs_held_out.items():
            if is_set and self.data.train_on_all:
                raise SettingsError(f"data.train_on_all: {what} needs held-out images; remove one of the two")

    def _check_flip(self) -> None:
        if self.data.flip and self.classifier is not None:
            raise SettingsError("data.flip: applies only to a GAN's model; leave it out, and augment in your dataset")
        if self.data.flip and self.has_epsilon:
            raise SettingsError("data.flip: a run with privacy.epsilon draws no batches; set model.symmetry: mirror")

    def _check_size(self) -> None:
        """Refuse conflicting image sizes."""
        defaults = {field.name: field.default for field in msgspec.structs.fields(self._network)}
        image_size = self._network.image_size
        if self.data.size and image_size not in (self.data.size, defaults.get("image_size", image_size)):
            raise SettingsError(f"data.size: {self.data.size}, but image_size is {image_size}; give one of them")

    def _check_loss(self) -> None:
        """Refuse settings that the loss does not use, and a custom loss in a mode that cannot use it."""
        if self.loss == "own" and self.mode.traits.evolves:
            raise SettingsError(
                "loss: cellular compares its GANs by a built-in loss; leave out your losses, or choose another mode"
            )
        if self.regularisation.augment_target and (self.loss == "own" or not self.regularisation.augment):
            raise SettingsError(
                "regularisation.augment_target: needs regularisation.augment and a built-in loss; set it to 0"
            )
        if self.regularisation.weight_clip and self.loss not in ("wasserstein_gp", "own"):
            raise SettingsError(
                f"regularisation.weight_clip: applies only to the Wasserstein loss, but loss is {self.loss}; "
                "set loss: wasserstein_gp, or weight_clip: 0"
            )

    def _check_discriminator_steps(self) -> None:
        """Refuse several steps of the discriminator where it cannot take them."""
        traits = self.mode.traits
        reasons = {
            "applies only to GANs; leave it out": not self.has_discriminator or self.has_epsilon,
            "multi_discriminator has its own; set mode.discriminator_steps instead": traits.keeps_discriminators,
            "cellular takes one step of each network for a batch; leave it out": traits.evolves,
            "with mode.exchange: gradients, a shared discriminator takes one step; set keep_local: [discriminator], "
            "or mode.exchange: parameters": traits.exchanges_gradients and not self.has_local_discriminator,
        }
        for reason, applies in reasons.items():
            if applies and self.discriminator_steps > 1:
                raise SettingsError(f"discriminator_steps: {reason}")

    def _check_paired(self) -> None:
        """Refuse the settings of GANs and of tasks that paired training does not use."""
        traits, regularisation = self.mode.traits, self.regularisation
        if traits.uses_peer_discriminators or traits.distils or self.mode.mixes_generators:
            raise SettingsError(
                f"mode.name: {self.mode.__struct_config__.tag} generates from latents, but a paired model needs each "
                "worker's inputs; use partial_exchange, federated or gossip"
            )
        self._check_loss()
        unused = {
            "conditional": (self.conditional, "its discriminator gets the inputs"),
            "class_statistics": (self.class_statistics, "it has no classes"),
            "regularisation.augment": (regularisation.augment, "augment both images in your dataset"),
            "regularisation.reconstruction": (regularisation.reconstruction, "your function loss is that term"),
            "regularisation.warm_start": (regularisation.warm_start, "start from a run without it by init_from"),
            "optimiser.lr": (self.optimiser.lr != Optimiser().lr, "its rate is optimiser.generator_lr"),
        }
        for key, (is_set, why) in unused.items():
            if is_set:
                raise SettingsError(f"{key}: does not apply to a model with a discriminator; leave it out: {why}")

    def _check_stages(self) -> None:
        if self.has_two_stages and (self.mode.traits.uses_peer_discriminators or self.mode.traits.distils):
            raise SettingsError(
                f"model.two_stages: mode {self.mode.__struct_config__.tag} needs a discriminator of whole images; "
                "set it to false, or choose a mode that averages, such as partial_exchange"
            )

    def _check_class_imbalance(self) -> None:
        """Refuse the settings for class imbalance between sites if they would have no effect."""
        mode = self.mode
        needs_classes = {
            "class_statistics": self.class_statistics,
            "model.class_gain": isinstance(self.model, Projected) and self.model.class_gain != 1,
            "mode.own_classes": isinstance(mode, MultiDiscriminator) and mode.own_classes,
        }
        for key, is_set in needs_classes.items():
            if is_set and not self.conditional:
                raise SettingsError(f"{key}: needs a GAN with classes; set conditional: true, or leave it out")
        if self.regularisation.reconstruction and mode.traits.uses_peer_discriminators:
            raise SettingsError(
                f"regularisation.reconstruction: in mode {mode.__struct_config__.tag} the generator learns only from "
                "discriminators; set it to 0, or choose another mode"
            )
        if self.regularisation.warm_start and not self.regularisation.reconstruction:
            raise SettingsError(
                "regularisation.warm_start: these batches train by reconstruction alone; set "
                "regularisation.reconstruction too, or leave it out"
            )
        if self.class_statistics and mode.traits.evolves:
            raise SettingsError("class_statistics: cellular trains all classes in every batch; leave it out")

    def _check_training(self) -> None:
        """Refuse a schedule that is too long for the run, and settings that the mode has no use for."""
        warm_up = self.optimiser.warm_up
        if warm_up >= self.run.steps:
            raise SettingsError(
                f"optimiser.warm_up: {warm_up} steps, but the run ends after {self.run.steps}; lower it"
            )
        if self.run.early_stopping and not self.run.evaluate_every:
            raise SettingsError(
                f"{self.run.early_stopping}: needs evaluations, but run.evaluate_every is 0; set it above 0"
            )
        has_noise = self.mode.traits.has_noise
        if self.run.early_stopping and (has_noise or self.mode.traits.evolves or self.mode.traits.exchanges_at_end):
            why = (
                "with mode.noise no metric is shared" if has_noise else "in this mode the workers have no common model"
            )
            raise SettingsError(
                f"{self.run.early_stopping}: the workers cannot agree on early stopping, because {why}; leave it out"
            )
        if self.keep_local and (self.mode.traits.evolves or self.mode.traits.distils):
            raise SettingsError(
                f"keep_local: mode {self.mode.__struct_config__.tag} sends whole networks and averages none; "
                "leave it out, or choose a mode that averages"
            )
        if self.optimiser.accumulate > 1 and self.mode.traits.uses_peer_discriminators:
            raise SettingsError(
                f"optimiser.accumulate: mode {self.mode.__struct_config__.tag} takes a step for each batch; leave it "
                "out, or choose another mode"
            )
        if self.mode.traits.evolves and self.optimiser.lr_scale != 1:
            raise SettingsError("optimiser.lr_scale: cellular chooses each GAN's learning rates itself; leave it out")
        if self.mode.traits.evolves and (warm_up or self.optimiser.schedule):
            raise SettingsError(
                "optimiser.schedule: cellular chooses each GAN's learning rates by itself; leave it out"
            )

    def _check_pretrained(self) -> None:
        """Refuse settings that would alter or recompute a pretrained classifier, which one sum over sites completes."""
        if isinstance(self.classifier, Pretrained) and self.why_no_sums:
            raise SettingsError(
                f"{self.why_no_sums}, which the pretrained classifier needs; choose mode.name: federated"
            )
        if not self.is_discriminant:
            return

        mode = self.mode
        is_basic_federated = (
            type(mode) is Federated and mode.codec == "raw" and mode.leader_trains and not mode.local_time_s
        )
        has_all = isinstance(mode, Federated) and (mode.cohort or mode.fraction * self.workers) == self.workers
        fixes = {
            "mode: {name: federated, fraction: 1}": not ((is_basic_federated and has_all) or type(mode) is Local),
            "run.steps: 1": self.run.steps != 1,
            "init_from: null": self.init_from is not None,
            "optimiser.mixed_precision: false": self.optimiser.mixed_precision,
        }
        if needed := [fix for fix, is_needed in fixes.items() if is_needed]:
            raise SettingsError(
                "classifier.name: pretrained is computed exactly, in one round of all workers; set "
                f"{' and '.join(needed)}, or classifier.fine_tune: true to continue training from there"
            )

    def _check_samples(self) -> None:
        """Refuse networks whose inputs do not match the samples."""
        block = "model" if self.classifier is None else "classifier"
        is_rating_model = isinstance(self._network, MatrixFactorisation)
        if self.data.name == "movielens" and not is_rating_model:
            raise SettingsError(f"{block}.name: movielens has ratings; use classifier: {{name: matrix_factorisation}}")
        if is_rating_model and self.data.name != "movielens":
            raise SettingsError("classifier.name: matrix_factorisation learns ratings; use data.name: movielens")
        if self.data.name in POINT_DATASETS and (names := self.run.dinov2_metrics):
            raise SettingsError(f"run.metrics: {names[0]} needs images, but {self.data.name} has points; leave it out")
        if self.data.name in POINT_DATASETS and self.regularisation.augment:
            raise SettingsError(f"regularisation.augment: needs images, but {self.data.name} has points")
        if self.data.name in POINT_DATASETS and not isinstance(self._network, Mlp | MlpClassifier | Logistic | AnyOwn):
            raise SettingsError(f"{block}.name: {self.data.name} has points, not images; use mlp")

    def _check_learner(self) -> None:
        """Refuse settings that the learner has no use for."""
        self._check_discriminator_steps()
        if self.regularisation.frechet and self.why_no_frechet:
            raise SettingsError(f"regularisation.frechet: {self.why_no_frechet}; set it to 0")
        if self.is_paired:
            self._check_paired()
        if self.classifier is None:
            self._check_loss()
            self._check_class_imbalance()
            self._check_stages()
            if self.run.personal:
                raise SettingsError(
                    "run.personal: applies to classifiers and custom models, not to a GAN; leave it out"
                )
            if "utility" in self.run.metrics and not self.conditional:
                raise SettingsError(
                    "run.metrics: utility needs labelled samples; set conditional: true, or leave utility out"
                )
            return
        if self.model is not None:
            raise SettingsError("classifier: an experiment trains a GAN or a classifier; remove model or classifier")
        if self.mode.mixes_generators:
            name = str(self.mode.__struct_config__.tag)
            raise SettingsError(f"mode.name: {name} mixes generators; give model instead of classifier")
        if self.run.metrics:
            raise SettingsError(
                "run.metrics: these metrics are for a GAN's samples, and a classifier always reports its "
                "accuracy; remove them"
            )
        if self.is_paired:
            return
        defaults = {field.name: field.default for field in msgspec.structs.fields(Experiment)}
        for name in ("loss", "regularisation", "conditional", "class_statistics"):
            if getattr(self, name) != defaults[name]:
                fix = "for a classifier, write a function loss in --code" if name == "loss" else "leave it out"
                raise SettingsError(f"{name}: applies only to GANs; {fix}")
