"""The experiment that the options alone give, before anything is fitted to the data or the machine."""

from degan.errors import UsageError
from degan.planning.inputs import Options
from degan.settings import algorithms, recipes
from degan.settings.dotted import Blocks, Values, with_values
from degan.settings.pretrained_defaults import CONNECT_TIMEOUT_S, FINE_TUNING_LR, VALIDATION_FRACTION
from degan.settings.schema.data import POINT_DATASETS
from degan.settings.schema.experiment import Exchange, Kind

FIRST_STEPS = 2000
GAN_VALIDATION = 0.1
# The time to start a worker on each host by hand.
BY_HAND_TIMEOUT_S = 600
EXCHANGES: dict[Kind, Exchange] = {"drawings": "gradient_parts", "photos": "update_parts"}
SHARED_EXCHANGES: dict[Kind, Exchange] = {"drawings": "shared_gradient_parts", "photos": "shared_update_parts"}
SIZES: dict[Kind, tuple[int, ...]] = {"drawings": (32, 64), "photos": (32, 64, 128, 256, 512)}


def blocks_for(options: Options, workers: int, kind: Kind | None) -> Blocks:
    """The blocks for so many local workers, or for the hosts. Raises UsageError: a name or the size is unknown."""
    if options.base is not None:
        given = {f"data.{key}": value for key, value in options.data.items()}
        return with_values(options.base, given | options.fixed)
    data = options.data["name"]
    needs_rounds = options.epsilon is not None or (options.classify and data not in POINT_DATASETS)
    mode = algorithms.canonical_name(options.mode or ("federated" if needs_rounds else "partial_exchange"), {})
    values: Values = {"name": options.name, "peers": list(options.hosts) or workers, "mode.name": mode}
    values["data.split"] = {"kind": "own" if options.hosts and options.is_folder else "iid"}
    if options.device:
        values["device"] = options.device

    if options.epsilon is not None:
        values["privacy.epsilon"] = options.epsilon
        values |= (
            {"classifier.name": "private"}
            if options.classify
            else {"model.name": "private", "run.metrics": ["utility"]}
        )
    else:
        values |= {"data.batch_size": 32, "run.steps": FIRST_STEPS}
        values |= {"connect_timeout_s": BY_HAND_TIMEOUT_S} if options.hosts else {}
        values |= _classifier(data, mode) if options.classify or data == "movielens" else _gan(options, mode, kind)
    return with_values({}, values | {f"data.{key}": value for key, value in options.data.items()})


def _gan(options: Options, mode: str, kind: Kind | None) -> Values:
    data = options.data["name"]
    values: Values = {} if options.data.get("train_on_all") else {"data.validation": GAN_VALIDATION}
    if kind is None:
        values |= {"model.name": "mlp" if data in POINT_DATASETS else "dcgan", "run.evaluate_samples": 1000}
        # scikit-learn's digits are few and small.
        return values | ({"model.width": 12} if data == "digits" else {})

    check_size(options.size, kind)
    values |= {"recipe": kind, "model.name": recipes.MODELS[kind]}
    values |= options.fixed
    return values | exchange_of(mode, kind)


def check_size(size: int | None, kind: Kind) -> None:
    """Raises UsageError."""
    if size not in (None, *SIZES[kind]):
        sizes = " or ".join(map(str, SIZES[kind]))
        raise UsageError(f"--size {size}: the recipe for {kind} makes {sizes} pixels; take one, or another --kind")


def exchange_of(mode: str, kind: Kind) -> Values:
    """The recipe's exchange, in a mode that has one."""
    if algorithms.mode_values(mode, {})["name"] != "partial_exchange":
        return {}
    # A paper has its own exchange.
    return {"recipe_exchange": EXCHANGES[kind] if mode == "partial_exchange" else "none"}


def _classifier(data: str, mode: str) -> Values:
    values: Values = {"data.validation": VALIDATION_FRACTION, "run.personal": True}
    if data in ("movielens", *POINT_DATASETS):
        return values | {"classifier.name": "matrix_factorisation" if data == "movielens" else "mlp"}
    values |= {"classifier.name": "pretrained", "optimiser.lr": FINE_TUNING_LR, "run.steps": 1}
    values["connect_timeout_s"] = CONNECT_TIMEOUT_S
    return values | ({"mode.fraction": 1.0, "mode.local_steps": 1} if mode == "federated" else {})
