"""Sites with a marker in everything that must stay, and a search for the markers in bytes that have left."""

import base64
import contextlib
import hashlib
import io
import re
import zlib
from pathlib import Path

import numpy as np
from PIL import Image

NAME, LABEL, KEY = "Quixotella", "zyzzyvitis", "k3y0f5ite9markedAbc123xyz"
PIXELS = np.array([201, 7, 163, 31, 249, 88, 14, 230, 119, 55, 177, 3, 96, 212, 41, 140], np.uint8)
LOCAL = np.array([3.14159e7, -2.71828e-5, 1.41421e3, 5.77215e-9], np.float32)
# The positive control: a tensor that is sent. Means of equal values keep it.
SHARED = np.array([1024.0, -0.03125, 65536.0, -8.0], np.float32)
FILES = [f"{name}/{NAME}_{4000 + number}.png" for name in ("healthy", "ill") for number in range(12)]
# As `sitecustomize`, it records what a process gives to its sockets and to the run key's cipher.
TAP = """
import os, socket, ssl
from cryptography.hazmat.primitives.ciphers import aead

def note(*pieces):
    with open(os.path.join(os.environ["TAP"], f"{os.getpid()}.sent"), "ab") as file:
        file.writelines(pieces)

def tap(owner, name):
    send = getattr(owner, name)
    def sending(self, data, *more):
        note(*(data if name == "sendmsg" else [data]))
        return send(self, data, *more)
    setattr(owner, name, sending)

for name in ("send", "sendall", "sendmsg", "sendto"):
    tap(socket.socket, name)
tap(ssl.SSLSocket, "send")

class Cipher:
    def __init__(self, key, real=aead.AESGCM):
        self.real = real(key)
        self.decrypt = self.real.decrypt
    def encrypt(self, nonce, data, associated):
        note(data)
        return self.real.encrypt(nonce, data, associated)

aead.AESGCM = Cipher
"""


def plant(home: Path, seed: int) -> None:
    """Write a site's `images`, and beside them its local tensor and a private module."""
    random = np.random.default_rng(seed)
    for name in (*FILES, f"{LABEL}/a.png"):
        pixels = random.integers(0, 256, (16, 16), np.uint8)
        pixels[5] = PIXELS
        (home / "images" / name).parent.mkdir(parents=True, exist_ok=True)
        Image.fromarray(pixels).save(home / "images" / name)
    (home / "images" / "ill" / f"Erika {NAME} letter.pdf").write_text("a letter")
    np.save(home / "local.npy", LOCAL)
    (home / "site_notes.py").write_text(f"API_KEY = {KEY!r}")


def _hashes(texts: list[str]) -> list[bytes]:
    digests = [hashlib.new(kind, text.encode()).digest()[:8] for kind in ("sha256", "sha1", "md5") for text in texts]
    return [*digests, *(digest.hex().encode() for digest in digests)]


def _spellings(text: str) -> list[bytes]:
    return [text.encode(), text.lower().encode(), text.encode("utf-16-le"), text.encode().hex().encode()]


def _numbers(values: np.ndarray) -> list[bytes]:
    return [values.tobytes(), values.astype(np.float64).tobytes(), str(values.tolist())[1:-1].encode()]


_UNIT = PIXELS.astype(np.float32) / 255
NEEDLES = {
    "name": _spellings(NAME),
    "hashed name": _hashes([NAME, *FILES, *(Path(name).name for name in FILES), *(Path(name).stem for name in FILES)]),
    "label": [*_spellings(LABEL), *_hashes([LABEL])],
    "key": [*_spellings(KEY), *_hashes([KEY])],
    "pixels": [
        *_numbers(PIXELS),
        *(one.tobytes() for one in (_UNIT, 2 * _UNIT - 1, PIXELS.astype(np.float32) / 127.5 - 1)),
    ],
    "local": _numbers(LOCAL),
    "shared": _numbers(SHARED),
}
PRIVATE = NEEDLES.keys() - {"shared"}


def found(data: bytes, depth: int = 3) -> set[str]:
    """The markers in some bytes, also inside Base64, deflate streams and PNG images."""
    markers = {kind for kind, needles in NEEDLES.items() if any(needle in data for needle in needles)}
    for inner in _decoded(data) if depth else ():
        markers |= found(inner, depth - 1)
    return markers


def found_in(*folders: Path) -> set[str]:
    """The markers in the names and the contents of all files."""
    files = [path for folder in folders for path in folder.rglob("*") if path.is_file()]
    return set().union(*(found(bytes(path) + path.read_bytes()) for path in files))


def _decoded(data: bytes) -> list[bytes]:
    inner = []
    for match in re.finditer(rb"[A-Za-z\d+/]{16}[A-Za-z\d+/\n]*", data):
        text = match[0].replace(b"\n", b"") + b"AAA"
        inner += [base64.b64decode(text[start:][: (len(text) - start) // 4 * 4]) for start in range(4)]
    view = memoryview(data)
    for match in re.finditer(rb"\x78[\x01\x5e\x9c\xda]|\x1f\x8b\x08", data):
        with contextlib.suppress(zlib.error):
            inner.append(zlib.decompressobj(47).decompress(view[match.start() :]))
    for match in re.finditer(rb"\x89PNG", data):
        with contextlib.suppress(OSError, SyntaxError):
            grey = np.asarray(Image.open(io.BytesIO(view[match.start() :])).convert("L"))
            # A grid may enlarge its images.
            inner += [grey[:, ::factor].tobytes() for factor in (1, 2, 3, 4)]
    # The runs of Base64 are many and short.
    return [b"\0".join(inner)] if inner else []
