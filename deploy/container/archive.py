#!/usr/bin/env python3
"""Writes an OCI archive with a container image for one or more architectures.

    archive.py ARCHIVE NAME:TAG ROOTS ARCHITECTURE=PROGRAM…

mintmark-pkcs11 must be next to each PROGRAM.
ROOTS is a PEM file of public root CAs. The image matches the Containerfile's, but is built without a container engine.
SOURCE_DATE_EPOCH sets all file timestamps, so that identical binaries produce identical archives.
"""

import gzip
import hashlib
import io
import json
import os
import pathlib
import sys
import tarfile
import time

EPOCH = int(os.environ["SOURCE_DATE_EPOCH"])
USER = 65532
# Volumes mounted on these directories inherit their owner.
STATE = ["etc/mintmark", "run/mintmark", "var/lib/mintmark"]
IMAGE = "application/vnd.oci.image"


def add(archive: tarfile.TarFile, path: str, content: bytes | None = None, mode: int = 0o755, owner: int = 0) -> None:
    """Adds a file, or a directory if there is no content."""
    entry = tarfile.TarInfo(path)
    entry.type = tarfile.DIRTYPE if content is None else tarfile.REGTYPE
    entry.size, entry.mode, entry.mtime = len(content or b""), mode, EPOCH
    entry.uid = entry.gid = owner
    archive.addfile(entry, io.BytesIO(content or b""))


def layer(program: pathlib.Path, roots: bytes) -> bytes:
    files = io.BytesIO()
    with tarfile.open(fileobj=files, mode="w", format=tarfile.USTAR_FORMAT) as archive:
        folders = {str(parent) for path in [*STATE, "usr/bin/_", "etc/ssl/certs/_"] for parent in pathlib.PurePath(path).parents}
        for path in sorted(folders - {"."} | set(STATE)):
            add(archive, path, owner=USER if path in STATE else 0)
        add(archive, "etc/ssl/certs/ca-certificates.crt", roots, mode=0o644)
        add(archive, "usr/bin/mintmark", program.read_bytes())
        add(archive, "usr/bin/mintmark-pkcs11", program.with_name("mintmark-pkcs11").read_bytes())
    return files.getvalue()


def write(archive_path: str, name: str, roots: bytes, programs: list[tuple[str, pathlib.Path]]) -> None:
    with tarfile.open(archive_path, "w", format=tarfile.USTAR_FORMAT) as archive:
        add(archive, "oci-layout", b'{"imageLayoutVersion":"1.0.0"}', mode=0o644)

        def blob(kind: str, content: object) -> dict[str, object]:
            """Stores a blob under its digest, and returns its descriptor."""
            if not isinstance(content, bytes):
                content = json.dumps(content, separators=(",", ":")).encode()
            digest = hashlib.sha256(content).hexdigest()
            add(archive, f"blobs/sha256/{digest}", content, mode=0o644)
            return {"mediaType": f"{IMAGE}.{kind}", "digest": f"sha256:{digest}", "size": len(content)}

        def image(architecture: str, program: pathlib.Path) -> dict[str, object]:
            files = layer(program, roots)
            config = {
                "created": time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime(EPOCH)),
                "architecture": architecture,
                "os": "linux",
                "config": {"User": f"{USER}:{USER}", "Env": ["PATH=/usr/bin"], "Entrypoint": ["mintmark"]},
                "rootfs": {"type": "layers", "diff_ids": [f"sha256:{hashlib.sha256(files).hexdigest()}"]},
            }
            manifest = {
                "schemaVersion": 2,
                "mediaType": f"{IMAGE}.manifest.v1+json",
                "config": blob("config.v1+json", config),
                "layers": [blob("layer.v1.tar+gzip", gzip.compress(files, 6, mtime=0))],
            }
            return {**blob("manifest.v1+json", manifest), "platform": {"architecture": architecture, "os": "linux"}}

        images = [image(architecture, program) for architecture, program in programs]
        index = {"schemaVersion": 2, "mediaType": f"{IMAGE}.index.v1+json", "manifests": images}
        names = {"org.opencontainers.image.ref.name": name, "io.containerd.image.name": name}
        top = {**index, "manifests": [{**blob("index.v1+json", index), "annotations": names}]}
        add(archive, "index.json", json.dumps(top).encode(), mode=0o644)


def main() -> None:
    archive, name, roots, *programs = sys.argv[1:]
    paths = [(architecture, pathlib.Path(path)) for architecture, path in (one.split("=", 1) for one in programs)]
    write(archive, name, pathlib.Path(roots).read_bytes(), paths)


if __name__ == "__main__":
    main()
