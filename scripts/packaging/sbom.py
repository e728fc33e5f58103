"""Prints the bill of materials of a tarball or an image of scripts/package, in CycloneDX 1.6.

usage: sbom.py PACKAGE

It is read from the package, so it lists what was shipped: the crates in the copyright file, Rust's standard library, and
an image's Debian packages. The .deb and the wheel have the crates of the tarball. The same package gives the same bytes.
"""

import email
import hashlib
import io
import json
import re
import sys
import tarfile
import tomllib
import uuid
from collections.abc import Iterator
from pathlib import Path
from urllib.parse import quote

ROOT = Path(__file__).resolve().parents[2]

Component = dict[str, object]
Files = dict[str, bytes]


def unpack(content: bytes) -> Files:
    with tarfile.open(fileobj=io.BytesIO(content)) as archive:
        members = (member for member in archive if member.isfile())
        return {member.name: file.read() for member in members if (file := archive.extractfile(member))}


def find(files: Files, suffix: str) -> bytes:
    for name, content in files.items():
        if name.endswith(suffix):
            return content
    sys.exit(f"sbom.py: the package has no {suffix}")


def library(kind: str, name: str, version: str, qualifiers: str = "") -> Component:
    url = f"pkg:{kind}/{quote(name)}@{quote(version, safe=':')}{qualifiers}"
    return {"type": "library", "bom-ref": url, "name": name, "version": version, "purl": url}


def licensed(expression: str) -> Component:
    # Old crates write a slash for SPDX's OR.
    return {"licenses": [{"expression": re.sub(r" */ *", " OR ", expression)}]}


def hashed(sha256: str) -> Component:
    return {"hashes": [{"alg": "SHA-256", "content": sha256}]}


def crates(files: Files) -> Iterator[Component]:
    locked = tomllib.loads((ROOT / "Cargo.lock").read_text())["package"]
    checksums = {(crate["name"], crate["version"]): crate.get("checksum") for crate in locked}
    notice = find(files, "/share/doc/nexus-fuse/copyright").decode()
    listed = re.findall(r"^([\w-]+) v(\d\S+) ?(.*)$", notice, re.MULTILINE)
    if not listed:
        sys.exit("sbom.py: the package's copyright file lists no crates")
    for name, version, licence in listed:
        checksum = checksums.get((name, version))
        if checksum is None:
            sys.exit(f"sbom.py: Cargo.lock has no {name} {version}: check out the commit of the package")
        yield library("cargo", name, version) | hashed(checksum) | (licensed(licence) if licence else {})


def standard_library(files: Files) -> Component:
    # The compiler names itself in the section .comment, which stripping keeps.
    compiler = re.search(rb"rustc version (\d\S+) ", find(files, "/bin/nexus-fuse"))
    if compiler is None:
        sys.exit("sbom.py: nexus-fuse does not name its compiler")
    return library("generic", "rust-std", compiler[1].decode()) | licensed("MIT OR Apache-2.0")


def debian_packages(files: Files) -> Iterator[Component]:
    system = dict(re.findall(r'^(\w+)="?([^"\n]*)', find(files, "/etc/os-release").decode(), re.MULTILINE))
    vendor = system["ID"]
    release = system["VERSION_ID"]
    yield {"type": "operating-system", "bom-ref": vendor, "name": vendor, "version": release}
    for name, content in files.items():
        if "/var/lib/dpkg/status.d/" in name:
            fields = email.message_from_bytes(content)
            # Debian's advisories name the source package.
            source = quote(fields.get("Source", fields["Package"]).split()[0])
            qualifiers = f"?arch={fields['Architecture']}&distro={vendor}-{release}&upstream={source}"
            yield library(f"deb/{vendor}", fields["Package"], fields["Version"], qualifiers)


def describe(package: Path) -> dict[str, object]:
    name = re.fullmatch(r"nexus-fuse-(?P<version>.+)-linux-\w+\.(?P<format>tar\.gz|oci\.tar)", package.name)
    if name is None:
        sys.exit(f"sbom.py: {package.name!r} is neither a tarball nor an image of scripts/package")
    content = package.read_bytes()
    files = unpack(content)
    subject: Component = {"type": "application", "bom-ref": package.name, "name": "nexus-fuse", "version": name["version"]}
    components: list[Component] = []
    if name["format"] == "oci.tar":
        (layer,) = json.loads(files["manifest.json"])[0]["Layers"]
        files = unpack(files[layer])
        subject["type"] = "container"
        components += debian_packages(files)
    components += [standard_library(files), *crates(files)]

    digest = hashlib.sha256(content).hexdigest()
    return {
        "bomFormat": "CycloneDX",
        "specVersion": "1.6",
        "serialNumber": uuid.uuid5(uuid.NAMESPACE_URL, f"sha256:{digest}").urn,
        "version": 1,
        "metadata": {"component": subject | hashed(digest) | licensed("Apache-2.0")},
        "components": components,
        "dependencies": [{"ref": package.name, "dependsOn": [component["bom-ref"] for component in components]}],
    }


if __name__ == "__main__":
    if len(sys.argv) != 2:
        sys.exit(__doc__)
    print(json.dumps(describe(Path(sys.argv[1])), indent=2))
