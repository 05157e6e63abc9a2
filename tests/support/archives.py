"""Writes zip, tar and Parquet files in the forms of StyleGAN, WebDataset and Hugging Face, without their packages."""

import io
import json
import tarfile
import zipfile
from pathlib import Path


def write_zip(path: Path, files: dict[str, bytes], compression: int = zipfile.ZIP_DEFLATED) -> Path:
    path.parent.mkdir(parents=True, exist_ok=True)
    with zipfile.ZipFile(path, "w", compression) as archive:
        for name, content in files.items():
            with archive.open(name, "w", force_zip64=True) as member:
                member.write(content)
    return path


def write_tar(path: Path, files: dict[str, bytes] | list[tuple[str, bytes]]) -> Path:
    path.parent.mkdir(parents=True, exist_ok=True)
    with tarfile.open(path, f"w:{path.suffix[1:]}") as archive:
        for name, content in files.items() if isinstance(files, dict) else files:
            info = tarfile.TarInfo(name)
            info.size = len(content)
            archive.addfile(info, io.BytesIO(content))
    return path


def write_webdataset(path: Path, files: dict[str, bytes]) -> Path:
    """Each file's folder becomes its `.cls` member."""
    members = []
    for name, content in files.items():
        members += [(Path(name).name, content), (f"{Path(name).stem}.cls", Path(name).parent.name.encode())]
    return write_tar(path, members)


def write_parquet(path: Path, files: dict[str, bytes], columns: dict | None = None, **options) -> Path:
    """Without `columns`, each file's folder becomes its `ClassLabel`, which is -1 for a file without a folder."""
    import pyarrow
    import pyarrow.parquet

    features = {"img": {"_type": "Image"}}
    if columns is None:
        labels = [Path(name).parent.name for name in files]
        names = sorted(set(labels) - {""}, reverse=True) or ["unused"]
        columns = {"label": [names.index(label) if label else -1 for label in labels]}
        features["label"] = {"_type": "ClassLabel", "names": names}
    images = [{"bytes": content, "path": Path(name).name} for name, content in files.items()]
    metadata = {"huggingface": json.dumps({"info": {"features": features}})}
    path.parent.mkdir(parents=True, exist_ok=True)
    pyarrow.parquet.write_table(pyarrow.table({"img": images, **columns}, metadata=metadata), path, **options)
    return path


def write_folder(path: Path, files: dict[str, bytes]) -> Path:
    for name, content in files.items():
        (path / name).parent.mkdir(parents=True, exist_ok=True)
        (path / name).write_bytes(content)
    return path
