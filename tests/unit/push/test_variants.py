"""What an index lists and an archive lacks."""

from mirror.core.oci import Digest
from mirror.push.variants import Variant, lacking_attestations


def test_an_attestation_is_missed_only_for_a_platform_that_is_present() -> None:
    image = []
    for name, has_image, has_attestation in (("amd64", True, False), ("arm64", False, False), ("s390x", True, True)):
        digest = str(Digest.of(name.encode()))
        attestation = {
            "digest": str(Digest.of(digest.encode())),
            "annotations": {"vnd.docker.reference.digest": digest},
        }
        image.append(Variant({"digest": digest, "platform": {"os": "linux", "architecture": name}}, has_image))
        image.append(Variant(attestation, has_attestation))
    assert lacking_attestations(image) == ["linux/amd64"]
