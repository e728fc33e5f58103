"""Joins the images of several architectures into an OCI layout with one multi-architecture image.

usage: image_index.py DIRECTORY ARCHIVE...
"""

import hashlib
import json
import sys
import tarfile
from pathlib import Path

INDEX_TYPE = "application/vnd.oci.image.index.v1+json"


def add_blob(layout: Path, content: bytes) -> str:
    """Stores a blob, and returns its digest."""
    name = hashlib.sha256(content).hexdigest()
    (layout / "blobs/sha256" / name).write_bytes(content)
    return f"sha256:{name}"


def index_of(manifests: list[object]) -> bytes:
    return json.dumps({"schemaVersion": 2, "mediaType": INDEX_TYPE, "manifests": manifests}).encode()


def join(layout: Path, archives: list[str]) -> None:
    (layout / "blobs/sha256").mkdir(parents=True)
    manifests: dict[str, object] = {}
    for path in archives:
        with tarfile.open(path) as archive:
            files = {member.name: file.read() for member in archive if (file := archive.extractfile(member))}
        for name, content in files.items():
            if name.startswith("blobs/"):
                add_blob(layout, content)
        (manifest,) = json.loads(files["index.json"])["manifests"]
        # They name the image as one of localhost.
        del manifest["annotations"]
        architecture = manifest["platform"]["architecture"]
        if architecture in manifests:
            sys.exit(f"{path} is a second image for {architecture}")
        manifests[architecture] = manifest

    index = index_of(list(manifests.values()))
    descriptor = {"mediaType": INDEX_TYPE, "digest": add_blob(layout, index), "size": len(index)}
    (layout / "index.json").write_bytes(index_of([descriptor]))
    (layout / "oci-layout").write_text('{"imageLayoutVersion": "1.0.0"}')


if __name__ == "__main__":
    join(Path(sys.argv[1]), sys.argv[2:])
