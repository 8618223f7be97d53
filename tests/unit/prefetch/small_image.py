"""The manifest and the only layer of a small image."""

from __future__ import annotations

import json

from mirror.core.oci import OCI_MANIFEST, Digest

LAYER = b"0123456789"
MANIFEST = json.dumps({"mediaType": OCI_MANIFEST, "layers": [{"digest": str(Digest.of(LAYER)), "size": 10}]}).encode()
