"""What each setting means: one explanation for each path, and the names that settings had before.

A path names the block, the kind where the block has several, and the key: `bus.lease_s`,
`mode.partial_exchange.slack`, `data.split.dirichlet.alpha`. `docs.generate` puts the explanations beside types,
ranges and defaults, which it takes from the structs themselves. `tests/docs/test_settings.py` fails for a setting
with no explanation and for an explanation with no setting.
"""

from __future__ import annotations

_LEADERS = (
    "Workers that may lead, in this order: the first n workers, or a list of numbers. Without a value: the first three "
    "workers, or all where there are fewer; all with `bus.begin_with` or `bus.on_isolation: wait`."
)
_QUORUM = "A round with fewer answers than this share of the workers that were asked is void: it changes nothing."
_FLOOR = "The deadline is never shorter."
_CEILING = "The deadline is never longer, apart from the time that the workers train."
_REDUCE_LED = (
    "Aggregation of the answers: `mean`, or a robust one. See [Byzantine workers](reliability.md#byzantine-workers)."
)
_BYZANTINE = "`trimmed_mean` drops this many of the largest and of the smallest values of each coordinate."
_UPDATES = (
    "`simultaneous`: both gradients are taken at the same parameters. `alternating`: the discriminator's step comes "
    "first, and the generator's gradient is taken against the updated discriminator."
)
_LATENT = "Dimension of the latent vector."
_SIZE = "Height and width in pixels. Other images are cropped and resized."
_OWN_SIZE = "Height and width in pixels of the images of built-in datasets. Custom data keeps its size."

_DEGREE = "Neighbours of each worker."
_DYNAMIC = "Whether the edges are redrawn in each round."
_GRAPH_SEED = "Seed of the edges. Without a value: that of the experiment."
_NOISE = {
    "std": "Standard deviation of the noise in each weight. See [noise](modes/gossip.md#noise).",
    "clip": "A step's change of the weights is clipped to this norm before the noise is added. 0: no clipping.",
    "seed": "Makes the noise reproducible. Without a value it is unpredictable.",
}

EXPLANATIONS: dict[str, str] = {
    "name": "Name of the experiment. It is part of every Redis key and of the default run folder.",
    "seed": "The random seed. Each worker derives its own streams from it.",
    "peers": (
        "Redis URLs in worker order, one for each worker. `redis://host:6379` is plain, `rediss://` uses TLS, "
        "`unix://` is a socket. A number instead of a list is for the local launcher. "
        "`{relay: URL, seats: [hamburg, berlin]}` gives all workers one Redis, the relay of a [study](study.md); "
        "`seats` is a list of names or a number. See "
        "[the URL of a node](hosts.md#the-url-of-a-node)."
    ),
    "connect_timeout_s": (
        "How long a worker waits for Redis and its peers at the start, and for a lost peer when it is isolated."
    ),
    "device": (
        "Where the networks are trained: `cpu`, or any accelerator that torch has, such as `cuda`, `cuda:1`, `mps` or "
        "`xpu`. `auto` is `cuda` if there is one. Without a number a host's GPUs go to its workers in turn. See "
        "[GPUs](gpu.md)."
    ),
    "conditional": ("Condition the generator and the discriminator on the class label. See [GANs](gans.md)."),
    "class_statistics": (
        "A conditional generator draws each class with the BatchNorm statistics of the sites that hold it. See "
        "[the recipe](together.md#the-recipe)."
    ),
    "keep_local": (
        "Networks, or patterns of tensor names, that stay at their worker: `discriminator`, `classifier.head`, "
        "`*.bn*`, `last_layer`. See [local parameters](together.md#local-parameters)."
    ),
    "init_from": (
        "A run folder, a checkpoint or its `model.safetensors`, whose weights initialise a new run. See "
        "[more data](data.md#more-data)."
    ),
    "loss": "The adversarial loss.",
    # data
    "data.name": (
        "The dataset. `folder` reads class folders of images, `gaussian-ring` and `gaussian-grid` are points "
        "in the plane, `movielens` has ratings of films, `own` is a dataset from [custom code](own-code.md)."
    ),
    "data.root": (
        "Folder that holds the data on this host; see [Data](data.md) for the layouts. With the split `own`, a list "
        "gives [each worker its own folder](evaluation.md#natural-sites-on-one-machine)."
    ),
    "data.validation": (
        "Share of the training data that is held out by patient for [choosing the best "
        "round](evaluation.md#the-validation-part). Not used where the data has its own validation part."
    ),
    "data.download": "Download the dataset once, before the workers start, if it is missing.",
    "data.batch_size": "Batch size per worker. A smaller shard repeats its samples to fill one.",
    "data.num_workers": (
        "Processes of each worker that read training batches ahead, as in a `DataLoader`; 0 for none. Every value "
        "gives the same batches and random augmentations, also after a resume. Without a value the worker reads, and "
        "a dataset draws from the worker's own random streams."
    ),
    "data.prefetch_factor": "Batches that each of these processes reads ahead. Without a value: 2.",
    "data.classes": "The classes of all sites, in label order. A site holds any subset. Empty: inferred.",
    "data.plane": "NIfTI volumes are cut in this [plane](medical.md#orientation); slices of others are left out.",
    "data.extra_images": "Other [types of medical images](medical.md#which-images-are-samples) to train on as well.",
    "data.channels": "`1` converts all images to grey, `3` to colour. Without a value: inferred.",
    "data.size": "Side of the square images, also of a custom dataset. Without a value: the model's `image_size`.",
    "data.window": "The values that become black and white in images of more than 8 bits, such as `[-1000, 400]`.",
    "data.exclude": "The [patterns](data.md#patterns) of files and folders not to read: `[scouts, '*_old.png']`.",
    "data.masks": "Patterns of segmentation masks, which are no samples; `[]` for none. Without a value: guessed.",
    "data.part_folders": (
        "The folders of the parts, relative to `root`: `{train: A, valid: B, test: C}`; `{}` if no folder is a part. "
        "Without a value: by their names."
    ),
    "data.label_file": "The label list, relative to `root`, if it is not called `labels.csv` or the like.",
    "data.file_column": "The column that names the images or their folders. Without a value: the one that does.",
    "data.label_column": "The column or key with the labels; `folder` for class folders, `none` for no labels.",
    "data.part_column": "The column that says train, valid or test; `none` if there is none. Without a value: `split`.",
    "data.group_by": (
        "What identifies the patient, so that no patient is in two parts: a column of the label list, an array of the "
        "`.npz` file, `PatientID`, `StudyInstanceUID`, `SeriesInstanceUID`, `subject` (BIDS), `folder` or `none`. "
        "Without a value: a column `patient_id`, or `PatientID`. "
        "For a custom dataset: an attribute, or a key of its items."
    ),
    "data.label_map": "This site's labels and their classes: `{Pneumonie: pneumonia}`. `null` leaves a label out.",
    "data.split.classes.groups": "Lists of classes. Worker w holds the list at position w mod the number of lists; "
    "with fewer workers than lists, each holds several.",
    "data.split.dirichlet.alpha": "Concentration. A small value gives very uneven shards.",
    "data.split.dirichlet.min_samples": "The split is drawn again until each worker has this many samples.",
    "data.split.shards.per_worker": "Contiguous slices per worker.",
    "data.split.fegan.magic_num": (
        "The most samples that a worker takes of one class. Without a value: half of the mean class. Shards are "
        "disjoint; samples that no worker takes are left out."
    ),
    "data.split.fegan.ramp": "Worker r of n holds int(ramp r / n) + 1 random classes. Worker 0 holds all classes.",
    "data.split.fegan.min_samples": "The split is drawn again until each worker has this many samples.",
    "data.split.mixed.even": "Fraction of the samples that is assigned at random. The rest is cut in label order.",
    "data.split.sample.fraction": "Each worker's share of the dataset; at least one sample.",
    # models
    "model.lsgan.latent": _LATENT,
    "model.lsgan.image_size": _SIZE,
    "model.lsgan.norm_eps": "Epsilon of the BatchNorm layers; the released FeGAN code has this large one.",
    "model.dcgan.latent": _LATENT,
    "model.dcgan.width": "Feature maps at the largest resolution. Deeper layers have multiples of it.",
    "model.dcgan.image_size": _SIZE,
    "model.mlp.latent": _LATENT,
    "model.mlp.hidden": "Units in each hidden layer.",
    "model.mlp.image_size": _SIZE,
    "model.degan.latent": _LATENT,
    "model.degan.image_size": _SIZE,
    "model.resnet.latent": _LATENT,
    "model.resnet.width": "Feature maps at the largest resolution. With 32 pixels all layers have as many.",
    "model.resnet.image_size": _SIZE,
    "model.projected.latent": _LATENT,
    "model.projected.width": "The generator's feature maps at 32 pixels.",
    "model.projected.head_width": "Feature maps of each of the discriminator's three heads.",
    "model.projected.image_size": _SIZE,
    "model.projected.pixel_head": (
        "Weight of an extra head on the pixels, which sees colour and class. The other heads together have "
        "weight 1. 0 disables it."
    ),
    "model.projected.class_gain": "The generator's gains and biases of each class learn this many times faster.",
    "model.projected.features": "The frozen ResNet-18, by its name on the Hugging Face hub.",
    "model.own.latent": _LATENT,
    "model.own.image_size": _OWN_SIZE,
    "classifier.own.image_size": _OWN_SIZE,
    "classifier.task.image_size": _OWN_SIZE,
    "classifier.gn_lenet.image_size": _SIZE,
    "classifier.cnn.image_size": _SIZE,
    "classifier.resnet.depth": "Layers, in three stages of equal length; 10, 18 and 34 have four stages.",
    "classifier.resnet.width": "Feature maps of the first stage. Each later stage has twice as many as the one before.",
    "classifier.resnet.norm": "GroupNorm, or BatchNorm, whose running statistics are averaged at sync points.",
    "classifier.resnet.image_size": _SIZE,
    "model.private.image_size": _SIZE,
    "model.private.features": "The frozen ResNet-18, by its name on the Hugging Face hub.",
    "model.private.symmetry": "`mirror` if left and right change no class; `dihedral` if no flip or quarter turn does.",
    "model.private.refine_steps": "The steps in which the leader trains the layers that sharpen the shapes.",
    "classifier.private.image_size": _SIZE,
    "classifier.private.features": "The frozen ResNet-18, by its name on the Hugging Face hub.",
    "classifier.pretrained.image_size": _SIZE,
    "classifier.pretrained.features": "The name on huggingface.co of a ResNet-18 with torchvision's parameter names.",
    "classifier.pretrained.shrinkage": "How far the covariance is moved towards a multiple of the identity.",
    "classifier.pretrained.fine_tune": (
        "Train the whole network on from the discriminant, for `run.steps` steps. `optimiser.lr` defaults to 1e-5."
    ),
    "classifier.logistic.image_size": _SIZE,
    "classifier.matrix_factorisation.factors": "Latent factors per user and per film.",
    "classifier.mlp.hidden": "Units in the hidden layer.",
    "classifier.mlp.image_size": _SIZE,
    "regularisation.r1_gamma": "Weight of the R1 penalty at the real samples. 0 switches it off.",
    "regularisation.r1_every": (
        "Take the R1 penalty in one random step of N, with N times its weight (lazy regularisation). 0: every step."
    ),
    "regularisation.spectral_norm": "Divide each weight matrix of the discriminator by its largest singular value.",
    "regularisation.reconstruction": (
        "Weight of the generator's loss for reconstructing each real image from a closed-form latent. 0: "
        "off. See [the recipe](together.md#the-recipe)."
    ),
    "regularisation.warm_start": (
        "This many initial batches per worker train the generator by reconstruction alone, at a third of the cost."
    ),
    "regularisation.augment": (
        "Differentiable augmentation of the discriminator's inputs: a list of `color`, `translation` and `cutout`. The "
        "generator's gradient flows through it. It helps with small datasets."
    ),
    "regularisation.gradient_penalty": "Weight of the gradient penalty. Only `wasserstein_gp` uses it.",
    "regularisation.weight_clip": (
        "After each of its steps every weight of the discriminator is clipped to this size. 0: no clipping. Only for "
        "`wasserstein_gp`."
    ),
    "optimiser.algorithm": "The optimiser of every network, unless [your code](own-code.md) has one.",
    "optimiser.weight_decay": "As in `torch.optim`, also its default: 0.01 for `adamw`, else 0.",
    "optimiser.momentum": "The momentum of `sgd`.",
    "optimiser.lr_scale": "A factor on all learning rates, also those of your own optimiser.",
    "optimiser.lr": "Learning rate of a classifier or a custom model.",
    "optimiser.generator_lr": "Learning rate of the generator.",
    "optimiser.discriminator_lr": "Learning rate of the discriminator.",
    "optimiser.betas": "Adam's decay rates of the first and the second moment.",
    "optimiser.schedule": (
        "How the learning rates decay to zero by the last step: `linear`, `cosine`, or `late_linear`, which "
        "holds them for the first half. `null` keeps them constant."
    ),
    "optimiser.warm_up": "Steps of learning rate warm-up.",
    "optimiser.clip": "Clips each network's gradient to this norm at each worker. 0: no clipping.",
    "optimiser.mixed_precision": (
        "The forward passes and the loss run under autocast; the weights stay float32. `true` is `bfloat16` where the "
        "device has it, else `float16`, with loss scaling. See [GPUs](gpu.md#memory-and-precision)."
    ),
    "optimiser.accumulate": (
        "Batches of `data.batch_size` in one step, which applies the mean of their gradients. Not in "
        "`multi_discriminator` and `cellular`."
    ),
    "optimiser.ema_decay": "Decay of the EMA of the generator's weights. Evaluations and samples use the EMA.",
    # modes
    "mode.local.updates": _UPDATES,
    "mode.partial_exchange.parts": (
        "Number of slices of the vector; each step sends one. `auto` tunes the number during training."
    ),
    "mode.partial_exchange.slack": (
        "Staleness bound in steps: step t waits until every live peer's clock is at least t - slack. 0 is synchronous. "
        "`null` is no bound."
    ),
    "mode.partial_exchange.codec": "Encoding of the values. See [codecs](modes/partial_exchange.md#codecs).",
    "mode.partial_exchange.topk_fraction": "Share of the values that `topk` sends.",
    "mode.partial_exchange.rounding": "How `int8` rounds.",
    "mode.partial_exchange.exchange": (
        "What is sent. `parameters`: slices of the weights, which are averaged. `gradients`: slices of the "
        "accumulated gradients, which each worker applies."
    ),
    "mode.partial_exchange.own": (
        "When a worker applies its own gradient. `immediate`: at once, at full precision. `delayed`: when "
        "and as its peers do, so the replicas stay bitwise equal. `delayed` needs a slack."
    ),
    "mode.partial_exchange.reduce": (
        "Aggregation of the workers' updates. `sum` is for gradients only. All others except `mean` are "
        "robust; see [Byzantine workers](reliability.md#byzantine-workers)."
    ),
    "mode.partial_exchange.byzantine": _BYZANTINE,
    "mode.partial_exchange.updates": _UPDATES + " `alternating` needs `exchange: parameters`.",
    "mode.federated.leaders": _LEADERS,
    "mode.federated.leader_trains": "Whether the leader also trains on its own shard.",
    "mode.federated.standby": (
        "When the workers that may lead read the model of a round in which they do not train: in every k-th round, or "
        "`on_demand`, when the leader is gone. See [when the leader dies](modes/federated.md#when-the-leader-dies)."
    ),
    "mode.federated.fraction": "Share of the live workers that a round asks.",
    "mode.federated.cohort": "Number of workers that a round asks, instead of `fraction`.",
    "mode.federated.sampling": "How the cohort is drawn. `balanced` asks holders of rarely seen classes first.",
    "mode.federated.share_histograms": (
        "Whether workers may report their class counts. They do so only with `sampling: balanced` or `weighting: kl`."
    ),
    "mode.federated.local_time_s": (
        "How long each worker trains in a round, instead of `local_steps`; see [unequal sites](study.md#unequal-sites)."
    ),
    "mode.federated.local_steps": "Local steps per round.",
    "mode.federated.order": "`discriminator_first` takes the generator's gradient against the updated discriminator.",
    "mode.federated.weighting": (
        "How much an answer counts: all the same, by the size of its shard, or by the Kullback-Leibler divergence of "
        "its classes from those of all."
    ),
    "mode.federated.scheme": "How `weighting: kl` turns a divergence into a weight.",
    "mode.federated.sign": (
        "`divergent_less` gives divergent workers less weight. `as_released` gives them more, as the published FeGAN "
        "code does."
    ),
    "mode.federated.optimiser_state": (
        "`keep`: the state stays with its worker. `reset`: it is reset in each round. `average`: it is averaged "
        "with the model; Adam then needs `codec: raw` or `bfloat16`, because its state underflows in float16."
    ),
    "mode.federated.quorum": _QUORUM,
    "mode.federated.deadline.floor_s": _FLOOR,
    "mode.federated.deadline.ceiling_s": _CEILING,
    "mode.federated.codec": "Encoding of the model, in both directions.",
    "mode.federated.reduce": _REDUCE_LED,
    "mode.federated.byzantine": _BYZANTINE,
    "mode.federated.stragglers.fraction": "Share of the workers that are stragglers, drawn by the seed.",
    "mode.federated.stragglers.local_steps": "Local steps of a straggler per round.",
    "mode.multi_discriminator.leaders": _LEADERS,
    "mode.multi_discriminator.leader_trains": "Whether the leader also has a discriminator and a shard.",
    "mode.multi_discriminator.batches": (
        "Generated batches of a round. `log` is floor(ln N) for N workers, and at least 1."
    ),
    "mode.multi_discriminator.own_classes": (
        "Each worker judges only generated samples of the classes that it holds, in its own proportions, and "
        "keeps its discriminator. `batches` is then the size of a pool from which all workers pick."
    ),
    "mode.multi_discriminator.discriminator_steps": "Steps of each discriminator in a round.",
    "mode.multi_discriminator.swap_every": (
        "Epochs between two swaps of the discriminators. 0 means never. Without a value: 1, or 0 for one worker."
    ),
    "mode.multi_discriminator.swap_optimiser": "Whether the optimiser state is sent with a discriminator.",
    "mode.multi_discriminator.state_every": (
        "Rounds between two copies of the state from which the next leader can resume."
    ),
    "mode.multi_discriminator.quorum": _QUORUM,
    "mode.multi_discriminator.deadline.floor_s": _FLOOR,
    "mode.multi_discriminator.deadline.ceiling_s": _CEILING,
    "mode.multi_discriminator.codec": "Encoding of the generated samples.",
    "mode.multi_discriminator.feedback_codec": "Encoding of the feedback.",
    "mode.multi_discriminator.reduce": _REDUCE_LED,
    "mode.multi_discriminator.byzantine": _BYZANTINE,
    "mode.gossip.weights": (
        "The weight of a neighbour in a worker's average. `metropolis` keeps the mean of all workers on every "
        "undirected graph; `uniform` is the plain mean of a worker and its neighbours."
    ),
    "mode.gossip.local_steps": "Steps on the worker's own shard before its weights are averaged.",
    "mode.gossip.averaging_rounds": "Rounds of averaging in a step. Each one sends the weights once.",
    "mode.gossip.gossip": (
        "`chebyshev` brings the workers closer together in the same number of rounds. It helps with two or "
        "more `averaging_rounds`, and needs a static graph, `slack: 0` and the full `share`."
    ),
    "mode.gossip.slack": (
        "How many rounds old a neighbour's weights may be. 0 takes those of the same round. `null` waits for nobody."
    ),
    "mode.gossip.codec": "Encoding of the weights.",
    **{
        f"mode.gossip.share.{kind}.fraction": "Share of the weights that is sent per round."
        for kind in ("topk", "random", "choco")
    },
    "mode.gossip.share.wavelet.fractions": "Shares of the coefficients to send. Each round draws one of them.",
    "mode.gossip.share.choco.step_size": ("Consensus step size. Too large a value makes the weights diverge."),
    "mode.gossip.updates": _UPDATES,
    "mode.gossip.graph.torus.shape": "Width and height. Without a value: as square as possible.",
    "mode.gossip.graph.regular.degree": _DEGREE,
    "mode.gossip.graph.regular.dynamic": _DYNAMIC,
    "mode.gossip.graph.regular.seed": _GRAPH_SEED,
    "mode.gossip.graph.small_world.degree": "Neighbours of a worker on average, an even number.",
    "mode.gossip.graph.small_world.p": "Share of the edges that lead to random workers.",
    "mode.gossip.graph.small_world.dynamic": _DYNAMIC,
    "mode.gossip.graph.small_world.seed": _GRAPH_SEED,
    "mode.gossip.graph.erdos_renyi.p": "Probability that two workers are neighbours.",
    "mode.gossip.graph.erdos_renyi.dynamic": _DYNAMIC,
    "mode.gossip.graph.erdos_renyi.seed": _GRAPH_SEED,
    "mode.gossip.graph.epidemic.degree": "Workers to which each one sends in a round.",
    "mode.gossip.graph.epidemic.seed": _GRAPH_SEED,
    "mode.gossip.graph.file.path": "Edge list or adjacency lists; see [graphs](graphs.md#a-graph-in-a-file).",
    **{
        f"mode.gossip.noise.{kind}.{key}": text
        for kind in ("gaussian", "muffliato", "zip", "anticorrelated")
        for key, text in _NOISE.items()
    },
    "mode.gossip.noise.zip.own_noise": "Whether the worker's own weights get noise as well.",
    "mode.gossip.dropout.rate": "Share of the steps in which a worker is absent.",
    "mode.gossip.dropout.correlation": "How much a step resembles the one before. Near 1: rare and long absences.",
    "mode.gossip.record.every": (
        "Steps between two recordings of what the workers receive, for [attacks](attacks.md). 0: none."
    ),
    "mode.gossip.record.workers": "Workers that record: all, or a number of them, drawn by the seed.",
    "mode.cellular.grid": "Width and height. Without a value: as square as possible.",
    "mode.cellular.neighbourhood": (
        "The neighbours of a cell, on a grid that wraps around. `von_neumann`: left, right, above and below. "
        "`moore`: the four diagonal ones as well. `ring`: the workers with the numbers before and after its "
        "own. `none`: each cell evolves alone."
    ),
    "mode.cellular.radius": "How many steps away a neighbour may be.",
    "mode.cellular.population": "Generators of a cell, and as many discriminators.",
    "mode.cellular.batches": "Batches on which a clone is trained in a generation. 0: one epoch.",
    "mode.cellular.slack": (
        "How many generations old a neighbour's networks may be. 0 takes those of the generation before, and a run "
        "is bitwise reproducible. `null` waits for nobody."
    ),
    "mode.cellular.absent": "Whether a cell keeps the last networks of a neighbour that is gone, or drops them.",
    "mode.cellular.fitness": (
        "The fitness of a network is its loss against all opponents: the `mean`, the largest (`worst`) or the smallest "
        "(`best`). The lowest fitness wins."
    ),
    "mode.cellular.fitness_samples": "Real samples for the fitness, and as many generated ones of each generator.",
    "mode.cellular.selection": (
        "Which networks are cloned. `tournament`: the winner of a tournament in the neighbourhood. `none`: the cell's "
        "own."
    ),
    "mode.cellular.tournament": "Networks that are drawn for a tournament. The fittest of them wins.",
    "mode.cellular.opponents": (
        "Against whom a clone is trained. `selected`: the clone of the other role. `neighbourhood`: on each batch one "
        "that is drawn from the whole neighbourhood."
    ),
    "mode.cellular.replacement": (
        "Which networks stay. `elitist`: a trained clone, if it is fitter than the network in its place. `comma`: all "
        "trained clones. `plus`: the fittest of both."
    ),
    "mode.cellular.skip": "Batches that the discriminator skips after each of its steps.",
    "mode.cellular.mutation_probability": "Probability that a learning rate changes before a batch.",
    "mode.cellular.mutation_alpha": (
        "Size of such a change: this times a normal random number, whose standard deviation is the learning rate of "
        "the settings."
    ),
    "mode.cellular.mustangs": (
        "Whether a cell draws a random loss instead of `loss`: for each batch, or once at its start (`creation`)."
    ),
    "mode.cellular.alike": "Whether the first GAN of each cell begins with the same weights.",
    "mode.cellular.moments": (
        "Whether the optimiser state is sent with a network. If not, a neighbour's network starts with a fresh state."
    ),
    "mode.cellular.codec": "Encoding of the weights. `moments: travel` needs `raw` or `bfloat16`.",
    **{
        f"mode.cellular.training.{kind}.sigma": "Standard deviation of a random change of each weight."
        for kind in ("mutation", "es")
    },
    "mode.cellular.training.mutation.probability": "Probability that a weight changes.",
    "mode.cellular.training.mutation.order": (
        "`alternating`: the discriminator's change is judged against the generator after its change. `parallel`: "
        "against the generator as it was."
    ),
    "mode.cellular.training.es.pairs": "Random directions of an estimate. Each costs two losses.",
    "mode.cellular.mixture.when": (
        "When the weights of the mixture are evolved: in each `generation` and at the end, only at the "
        "`end`, or `never`."
    ),
    "mode.cellular.mixture.sigma": "Standard deviation of a random change of each weight of the mixture.",
    "mode.cellular.mixture.generations": "Optimisation steps for the mixture weights at the end.",
    "mode.cellular.mixture.samples": "Samples per generator for scoring a mixture.",
    "mode.one_shot.students": "Workers that train a student: all, or a list of numbers.",
    "mode.one_shot.codec": "Encoding of a bundle's weights. BatchNorm statistics are sent uncompressed.",
    "mode.one_shot.share_histograms": (
        "Whether a bundle has the number of its worker's samples of each class. Otherwise it has only the classes."
    ),
    "mode.one_shot.quorum": "At the deadline, a student begins with the bundles of this share of the workers.",
    "mode.one_shot.deadline_s": "How long a student waits for the bundles of all.",
    "mode.one_shot.generator": "The small GAN of each worker, where images come from GANs or begin with them.",
    "mode.one_shot.cooperate": (
        "Whether the students share the work: each batch of images is made by one of them, and read by the others."
    ),
    "mode.one_shot.by.inversion.preset": (
        "Values for `updates`, `lr`, `tv`, `l2` and `bn`. `custom`: 1000, 0.1, 0.001, 0, 10. `paper`: 2000, 0.05, "
        "0.000025, 0.00000003, 10. `small`: 100, 0.1, 0.001, 0, 1."
    ),
    "mode.one_shot.by.inversion.updates": "Steps of the optimiser for a batch of images.",
    "mode.one_shot.by.inversion.lr": "Learning rate of that optimiser.",
    "mode.one_shot.by.inversion.tv": "Weight of the total variation loss.",
    "mode.one_shot.by.inversion.l2": "Weight of the images' norm.",
    "mode.one_shot.by.inversion.bn": "Weight of the distance from the statistics of the teacher's BatchNorm layers.",
    "mode.one_shot.by.inversion.compete": (
        "Weight of the agreement of teacher and student: the higher, the more the images are those that the "
        "student gets wrong. 0 disables it."
    ),
    "mode.one_shot.by.inversion.js": "The divergence for `compete`: as the released code has it, or the true one.",
    "mode.one_shot.by.inversion.jitter": "In each step the images move by at most this many pixels.",
    "mode.one_shot.by.inversion.adam_reset": "Whether Adam's state is reset for each batch.",
    "mode.one_shot.by.inversion.keep": "Which images are kept: those of the lowest loss, or the last ones.",
    "mode.one_shot.by.inversion.start": (
        "`noise`, or the images of the teacher's own `generator`, whose latents take the first quarter of the steps."
    ),
    "mode.one_shot.teachers.cycle.mask": "Whether a batch has the classes of its teacher alone.",
    "mode.one_shot.teachers.sample.count": "Teachers that judge a step, redrawn each time.",
    "mode.one_shot.teachers.sample.class_weights": (
        "Weight of a teacher's prediction for a class. `none`: always the same. `within`: by the shares of its own "
        "classes. `across`: by its share of all samples of the class."
    ),
    "mode.one_shot.student.epochs": "Epochs of the student.",
    "mode.one_shot.student.epoch_steps": "Steps in an epoch.",
    "mode.one_shot.student.batch": "Batch size, for synthesis and for training.",
    "mode.one_shot.student.first_batches": "Batches of images before the first epoch.",
    "mode.one_shot.student.new_batches": "New batches before each epoch.",
    "mode.one_shot.student.lr": "Learning rate.",
    "mode.one_shot.student.momentum": "Momentum.",
    "mode.one_shot.student.weight_decay": "Weight decay.",
    "mode.one_shot.student.drops": "After these epochs the learning rate falls to a tenth.",
    "mode.one_shot.student.labels": "`hard`: the classes of the images. `soft`: the teachers' predictions.",
    "mode.one_shot.student.temperature": "Temperature of soft labels.",
    "mode.one_shot.student.ensemble": (
        "Weight of each teacher's prediction: by its samples of the class, uniform, or by weights that are "
        "fitted to the first images."
    ),
    "mode.one_shot.student.augment": "Random shifts of up to four pixels, with or without flips.",
    "mode.one_shot.student.own_data": "Whether a student also learns from its worker's real images.",
    "mode.one_shot.student.class_weights": "Weight of each class in the student's loss, in label order.",
    # the bus
    "bus.lease_s": "How long a lease lasts. When it expires, the other workers continue without its worker.",
    "bus.replay_bytes": (
        "The most bytes of a worker's past rounds that its Redis keeps, so that a restarted peer can replay "
        "them from its checkpoint. Without a value: 512 MiB where slack is 0, else 64 MiB."
    ),
    "bus.unbounded_backlog": "Rounds that are kept where slack is `null`.",
    "bus.finish_timeout_s": "How long a worker waits for the others at the end.",
    "bus.keep_result_h": (
        "For how many hours a worker that was away at the end can still get the final model, or a study's bundles."
    ),
    "bus.stall_timeout_s": "How long a worker waits for a live peer without progress, beyond two `local_time_s`.",
    "bus.begin_with": (
        "How many workers are enough to start or resume a run after `connect_timeout_s`; the others join later. "
        "With fewer, a worker waits indefinitely. Without a value all are needed."
    ),
    "bus.min_peers": (
        "A worker with fewer live peers is on the smaller side of a partition: it pauses until they are back, then "
        "takes their state. In the modes with a leader it does not lead."
    ),
    "bus.on_isolation": (
        "What a worker does when it has lost all its peers. `stop`: it continues for `connect_timeout_s`; if "
        "nobody is back by then, it saves a checkpoint and ends with exit code 3. `go_on`: it continues "
        "alone. `wait`: it saves, and begins no step until a peer is back (unless `begin_with` is 1). See "
        "[Isolation](reliability.md#isolation)."
    ),
    "bus.threads": (
        "Threads that decode and apply the peers' vectors; results do not depend on it. Without a value: "
        "half of the worker's cores, from 1 to 4."
    ),
    "bus.norm_gate": (
        "A contribution with more than this many times the usual norm of its part is rejected. 0 disables the filter."
    ),
    "bus.offences": (
        "A sender with this many outstanding violations is banned for the rest of its incarnation. 0 means "
        "never. Each rejected contribution is a violation; 20 accepted contributions cancel one."
    ),
    "security.study": (
        "The identity of the study in which this worker is a site; `degan join` sets it from the invitation. "
        "Checkpoints and results of another study are refused, and a request to stop ends this site only."
    ),
    "security.inputs": (
        "A digest of the study's code, initial weights and batch size; `degan join` sets it from the invitation. "
        "Results with another digest belong to another experiment."
    ),
    "security.folder": (
        "Folder with this worker's certificates, password and run key. `{worker}` in it stands for its number."
    ),
    "privacy.secure_sum": (
        "Hide each site's update in a [secure sum](secure-sum.md) of at least this many sites, or of `all`."
    ),
    "privacy.change_range": "The largest change of a parameter in a round that the secure sum takes.",
    "privacy.value_range": "The same for buffers, and for the other vectors of an algorithm.",
    "privacy.epsilon": "What a [private recipe](epsilon.md) spends on each patient; smaller is more private.",
    "privacy.delta": "The probability with which epsilon may fail; keep it well below 1 / the number of patients.",
    "privacy.budget": "The most that all runs may spend on this site's data; without a value `epsilon`.",
    "privacy.colluders": "With a secure sum, the sites share the noise, which then protects against so many of them.",
    "privacy.tick_s": "An answer waits for the next multiple of this time, which hides how long the site has computed.",
    "privacy.identities": (
        "Fingerprints of the other sites' [identities](secure-sum.md#identities) that this site accepts. With none, "
        "it pins each on first sight."
    ),
    "script.arguments": "The script's arguments, the same at all sites. The words after `--` set them.",
    "script.ranks": "Processes of the script at this site, started as `torchrun` would; together they are one worker.",
    "script.sets_steps": "Whether the script's `rounds=` replaces `run.steps`. It is on unless you set `run.steps`.",
    # the run
    "run.steps": "Steps of the run. In the modes with a leader a step is a round, and in cellular a generation.",
    "run.record": (
        "Whether each worker records what leaves it (`wN/sent.jsonl`), and sends nothing that it cannot record. "
        "`degan record RUN` shows the record."
    ),
    "run.log": (
        "Trackers that also receive metrics and images: a list of `tensorboard`, `wandb` (offline) and "
        "`mlflow`. Each is an extra: `pip install 'degan[tensorboard]'`."
    ),
    "run.log_every": "Steps between two lines of `stats.jsonl`.",
    "run.evaluate_every": "Steps between two evaluations.",
    "run.evaluate_samples": (
        "Samples per evaluation. Without a value: 5,000 of a generator, 500 with `fd_dinov2`, and the whole "
        "test set for a classifier."
    ),
    "run.evaluate_batch_size": (
        "Batch size of the evaluation. Without a value: `data.batch_size`, and up to 256 for a GAN. It changes "
        "no metric, and each site decides for itself."
    ),
    "run.patience": (
        "End the run after this many evaluations without a better [validation "
        "figure](evaluation.md#the-best-round). Without a value: never."
    ),
    "run.baseline": (
        "After the last step each worker computes [its verdict](verdict.md): its metric alone and together, "
        "on its own held-out data. Each site decides for itself. On by default where `data.root` is a list."
    ),
    "run.personal": (
        "After the last step each worker chooses [a personal model](verdict.md#the-personal-model) on its validation "
        "data, and computes its verdict. Not for GANs. Each site decides for itself, and the model never leaves it."
    ),
    "run.share_verdict": (
        "In a [study](study.md#the-leader), each site computes its verdict and sends it for the leader's table. A site "
        "can turn this off, but not on."
    ),
    "run.metrics": (
        "More metrics beside the classifier distance: a list of `kid`, `precision_recall` and `density_cover`. "
        "They take some seconds for 5,000 samples. `fd_dinov2` is [the distance to trust](gans.md#a-distance-to-trust)."
        " [`utility`](verdict.md) is the accuracy of a small classifier that is trained on a conditional GAN's "
        "samples; it selects the best checkpoint."
    ),
    "run.snapshot_every": "Steps between sample grids.",
    "run.checkpoint_every": "Steps between two checkpoints. Without a value: `snapshot_every`.",
    "run.keep_checkpoints": "How many recent checkpoints to keep.",
    "run.keep_best": "Also keep the checkpoint of [the best round](evaluation.md#the-best-round).",
}

# Old path -> path of today; None where the setting is gone.
RENAMED: dict[str, str | None] = {
    "mode.partial_exchange.carry": "mode.partial_exchange.exchange",
    "mode.partial_exchange.hostile": "mode.partial_exchange.byzantine",
    "mode.federated.hostile": "mode.federated.byzantine",
    "mode.multi_discriminator.hostile": "mode.multi_discriminator.byzantine",
    "bus.strikes": "bus.offences",
    "mode.partial_exchange.remote": None,
    "bus.minority": None,
}

# Path -> old value -> value of today.
RENAMED_VALUES: dict[str, dict[str, str]] = {
    "mode.partial_exchange.own": {"fresh": "immediate", "published": "delayed"},
}
