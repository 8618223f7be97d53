"""The manifest and the only layer of a small image."""

import json

from mirror.core.oci import OCI_MANIFEST, Digest

LAYER = b"0123456789"
MANIFEST = json.dumps({"mediaType": OCI_MANIFEST, "layers": [{"digest": str(Digest.of(LAYER)), "size": 10}]}).encode()
