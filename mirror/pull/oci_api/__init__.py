"""The OCI API in front of a source: path, headers, answer, and who may ask on which port."""
