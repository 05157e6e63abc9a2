"""The secure sum within one site's process: its card, its masks, and all that it checks before it answers. No I/O.

A mask is the AES-256-CTR stream of a seed. The seed of a site's own mask is random. A pair seed is HKDF-SHA256 of the
pair's X25519 secret, its two seats, and a hash of the whole attempt, with the digest of the asked vectors that each
site computes itself. So pair masks cancel only among sites that received the same request.
"""

import json
import os
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Annotated, Any, NamedTuple

import msgspec
import numpy as np
from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PublicKey
from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey, X25519PublicKey
from cryptography.hazmat.primitives.ciphers import Cipher, algorithms, modes
from cryptography.hazmat.primitives.hashes import SHA256, Hash
from cryptography.hazmat.primitives.kdf.hkdf import HKDF

from degan.features.secure_sum.fixed_point import BLOCK_VALUES, FixedPoint, Update, blocks
from degan.features.secure_sum.identities import Identities, summary
from degan.settings.schema.experiment import Experiment
from degan.storage.runs.provenance import training_seats

SEED_BYTES, NONCE_BYTES = 32, 16

Key = Annotated[bytes, msgspec.Meta(min_length=32, max_length=32)]
BeforeMask = Callable[[Mapping[str, int]], None]


class RefusedError(Exception):
    """This site refuses a request."""


class Card(msgspec.Struct, frozen=True, array_like=True):
    """A site's signed keys, sent in its hello; each process start creates a new card.

    Attributes:
        weight: the weight of its answers in the mean.
        identity: its Ed25519 key, which has signed the card.
        key: the X25519 key of this process.
    """

    seat: str
    weight: Annotated[int, msgspec.Meta(ge=1, le=2**48)]
    identity: Key
    key: Key
    signature: bytes = b""

    def text(self, study: str) -> str:
        return json.dumps(["degan card 1", study, self.seat, self.weight, self.identity.hex(), self.key.hex()])


class Attempt(msgspec.Struct, frozen=True):
    """A leader's call for masked vectors: a random nonce, and the cards of the cohort in the order of the seats."""

    nonce: Annotated[bytes, msgspec.Meta(min_length=NONCE_BYTES, max_length=NONCE_BYTES)]
    cards: tuple[Card, ...]

    @classmethod
    def among(cls, cards: Iterable[Card]) -> Attempt:
        return cls(os.urandom(NONCE_BYTES), tuple(cards))

    @property
    def tag(self) -> float:
        """The number that identifies the attempt in a message header."""
        return float(int.from_bytes(self.nonce[:6], "big"))

    def share_of(self, card: Card) -> float:
        return card.weight / sum(one.weight for one in self.cards)


class Mask(NamedTuple):
    """A seed, and whether its stream is added or subtracted."""

    seed: bytes
    operation: np.ufunc


def sha256(*contents: bytes | memoryview) -> bytes:
    digest = Hash(SHA256())
    for content in contents:
        digest.update(content)
    return digest.finalize()


def apply(masks: Sequence[Mask], parts: Iterable[np.ndarray]) -> None:
    """Add or subtract the masks in place; each is one stream over all parts, which are 1-D integer arrays."""
    # A seed has one stream, so the counter may begin at zero.
    streams = [Cipher(algorithms.AES(mask.seed), modes.CTR(bytes(16))).encryptor() for mask in masks]
    zeros, noise = memoryview(bytes(8 * BLOCK_VALUES)), bytearray(8 * BLOCK_VALUES + 16)
    for part in parts:
        for block in blocks(part.size):
            words = part[block]
            random = np.frombuffer(noise, words.dtype, words.size)
            for mask, stream in zip(masks, streams, strict=True):
                stream.update_into(zeros[: words.nbytes], noise)
                mask.operation(words, random, out=words)


class Keyring:
    """The keys of one process of a site. Its X25519 key is never saved.

    Args:
        weight: the weight of this site's answers.
        before_mask: called with a cohort's weights by seat before its masks are made; raises UsageError to refuse it.

    Attributes:
        card: this process's card.
        seats: the seat names, in worker order.
        least: the minimum number of sites in a sum.
    """

    def __init__(
        self,
        settings: Experiment,
        worker: int,
        weight: int,
        identities: Identities,
        log: Callable[[str], None],
        before_mask: BeforeMask,
    ):
        self._before_mask = before_mask
        self._settings, self._identities, self._log = settings, identities, log
        self._study = settings.security.study or settings.name
        self.seats, self.least = training_seats(settings), settings.privacy.min_sites(settings.workers)
        self._key = X25519PrivateKey.generate()
        identity, key = identities.key.public_key().public_bytes_raw(), self._key.public_key().public_bytes_raw()
        card = Card(self.seats[worker], weight, identity, key)
        self.card = msgspec.structs.replace(card, signature=identities.key.sign(card.text(self._study).encode()))
        self._secrets: dict[Card, bytes] = {}
        self._logged_summary = ""

    def verify(self, card: Card) -> None:
        """Check the card of another site, and pin its identity.

        Raises:
            RefusedError: the card is not signed for a seat of this study.
            UntrustedError: the seat's identity differs from the pinned one.
        """
        if card in self._secrets:
            return
        if card.seat not in self.seats:
            raise RefusedError("a card names a seat that is not in this study")
        try:
            Ed25519PublicKey.from_public_bytes(card.identity).verify(card.signature, card.text(self._study).encode())
            secret = self._key.exchange(X25519PublicKey.from_public_bytes(card.key))
        except InvalidSignature, ValueError:
            raise RefusedError(f"the card of seat {card.seat} has a wrong signature or key") from None
        self._identities.trust(card.seat, card.identity)
        self._secrets[card] = secret

    def log_fingerprint(self) -> None:
        """Log the fingerprint of all identities, if it is new."""
        if (line := summary(self._settings, self._identities.pinned)) != self._logged_summary:
            self._logged_summary = line
            self._log(f"secure sum: {line}; compare it with the other sites outside of degan")

    def pair_masks(self, cards: Sequence[Card], facts: Any) -> list[Mask]:
        """This site's masks with each other site of a cohort. Raises as `verify`, or if the cohort is too small.

        Args:
            facts: plain values; the masks of a pair cancel only if both sites use the same values.
        """
        seats = [card.seat for card in cards]
        if self.card not in cards or seats != [seat for seat in self.seats if seat in seats]:
            raise RefusedError("the cohort lacks this site, or has an unknown or repeated seat")
        if len(cards) < self.least:
            raise RefusedError(f"the cohort has {len(cards)} sites, and privacy.secure_sum needs {self.least}")

        others = [card for card in cards if card != self.card]
        for card in others:
            self.verify(card)
        self.log_fingerprint()
        self._before_mask({card.seat: card.weight for card in cards})
        context = sha256(json.dumps(["degan mask 1", [card.text(self._study) for card in cards], facts]).encode())
        return [self._pair_mask(card, context) for card in others]

    def _pair_mask(self, other: Card, context: bytes) -> Mask:
        # Without the seats, a site that presents another site's key as its own would make two masks of a third site
        # cancel.
        pair = json.dumps(sorted([self.card.seat, other.seat])).encode()
        seed = HKDF(SHA256(), SEED_BYTES, None, context + pair).derive(self._secrets[other])
        return Mask(seed, np.add if self.card.seat < other.seat else np.subtract)


class Masker:
    """Holds and masks a site's update, from its training until it has entered a sum."""

    def __init__(self, keyring: Keyring, encoding: FixedPoint):
        self._keyring, self._encoding = keyring, encoding
        self._nonces: set[bytes] = set()
        self._held: tuple[bytes, Update] | None = None
        self._sealed: tuple[Attempt, bytes] | None = None

    @property
    def asked(self) -> bytes | None:
        """The digest of the request from which the held update was trained; None if no update is held."""
        return self._held[0] if self._held else None

    def forget(self) -> None:
        """Drop the update. No attempt that it has answered can be opened any more."""
        self._held = self._sealed = None

    def hold(self, asked: bytes, update: Update) -> None:
        """Keep a newly trained update; `asked` is a digest that this site has computed itself."""
        self._held, self._sealed = (asked, update), None

    def mask(self, attempt: Attempt, told: Any, words: np.ndarray) -> np.ndarray:
        """Write the masked update into `words`, and return `words`. Earlier attempts can no longer be opened.

        Args:
            told: plain values of the round, which the leader must have sent identically to all sites.

        Raises:
            RefusedError, UntrustedError: as `Keyring.pair_masks`; or there is no update, or the attempt is not new.
        """
        if self._held is None:
            raise RefusedError("this site has no unused update")
        if attempt.nonce in self._nonces:
            raise RefusedError("the attempt is not new")
        asked, update = self._held
        masks = self._keyring.pair_masks(attempt.cards, [attempt.nonce.hex(), asked.hex(), told, self._encoding.facts])
        self._nonces.add(attempt.nonce)
        self._sealed = attempt, os.urandom(SEED_BYTES)

        self._encoding.encode(update, attempt.share_of(self._keyring.card), words)
        apply([Mask(self._sealed[1], np.add), *masks], self._encoding.parts(words))
        return words

    def open(self, attempt: Attempt) -> bytes:
        """Reveal this site's mask seed, for the newest attempt only; this consumes the update. Raises RefusedError."""
        if self._sealed is None or self._sealed[0] != attempt:
            raise RefusedError("only the attempt that this site has answered last can be opened")
        seed = self._sealed[1]
        self.forget()
        return seed
