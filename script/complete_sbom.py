"""Completes and validates the SBOM of a release. script/release runs it with its own tools.

    complete_sbom.py ENVIRONMENT_SBOM DIRECTORY VERSION LIBSODIUM_VERSION CPYTHON_VERSION OPENSSL_VERSION

cyclonedx-py lists the Python packages of an installation. This adds what it cannot see: the C libraries inside the
wheels, the Debian packages' interpreter, and the checksums of the files in DIRECTORY. Source: CycloneDX 1.6.
"""

import json
import re
import sys
from hashlib import sha256
from importlib.metadata import distribution
from pathlib import Path

from cyclonedx.model import ExternalReference, ExternalReferenceType, HashAlgorithm, HashType, XsUri
from cyclonedx.model.bom import Bom
from cyclonedx.model.component import Component
from cyclonedx.model.license import DisjunctiveLicense
from cyclonedx.output.json import JsonV1Dot6
from cyclonedx.schema import SchemaVersion
from cyclonedx.validation.json import JsonStrictValidator
from packageurl import PackageURL


def list_bundled_libraries(libsodium_version: str, cpython_version: str, openssl_version: str) -> list[Component]:
    """Return the libraries whose code is in the wheels and packages. script/release ships the licence of each."""
    zig = distribution("ziglang")
    header = Path(str(zig.locate_file("ziglang/lib/libc/musl/src/internal/version.h"))).read_text()
    (musl_version,) = re.findall(r'VERSION "(.+)"', header)
    libraries = (
        ("conda", "libsodium", libsodium_version, "ISC", "The shared library in weave_py.libs, for sleeve"),
        ("conda", "python", cpython_version, "Python-2.0", "The interpreter, only in the Debian packages"),
        ("conda", "openssl", openssl_version, "Apache-2.0", "For that interpreter, only in the Debian packages"),
        ("generic", "musl", musl_version, "MIT", "The C library, linked statically into the CNI and Swarm plugins"),
        ("generic", "zig", zig.version, "MIT", "The compiler's run-time routines, linked statically"),
    )
    return [
        Component(
            name=name,
            version=version,
            bom_ref=f"{name}=={version}",
            description=description,
            licenses=[DisjunctiveLicense(id=licence)],
            purl=PackageURL(kind, name=name, version=version),
        )
        for kind, name, version, licence, description in libraries
    ]


def describe_file(path: Path) -> ExternalReference:
    """Return a file of the release with its checksum. Its address is relative, since it lies beside the SBOM."""
    digest = HashType(alg=HashAlgorithm.SHA_256, content=sha256(path.read_bytes()).hexdigest())
    return ExternalReference(type=ExternalReferenceType.DISTRIBUTION, url=XsUri(path.name), hashes=[digest])


def write_sbom(environment_sbom: str, directory: str, version: str, *library_versions: str) -> None:
    """Write the SBOM into the directory, or exit with the reason why it is invalid."""
    bom = Bom.from_json(json.loads(Path(environment_sbom).read_text()))
    product, libraries = bom.metadata.component, list_bundled_libraries(*library_versions)
    product.version = version
    product.external_references = map(describe_file, Path(directory).iterdir())
    bom.components.update(libraries)
    bom.register_dependency(product, libraries)
    text = JsonV1Dot6(bom).output_as_string(indent=2)
    if error := JsonStrictValidator(SchemaVersion.V1_6).validate_str(text):
        sys.exit(f"the SBOM is invalid: {error}")
    Path(directory, f"weave_py-{version}.cdx.json").write_text(text + "\n")


if __name__ == "__main__":
    write_sbom(*sys.argv[1:])
