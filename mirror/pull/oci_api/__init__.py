"""The OCI API in front of a source: it parses requests, sends responses, and restricts who may use each port."""
