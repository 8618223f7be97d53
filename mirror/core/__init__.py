"""The types and the I/O that all other parts build on. Nothing here decides where an image comes from.

`oci` has the types of the OCI specifications, and `errors` the failures and their HTTP statuses. `content` defines
`Source`, the interface of stores, peers and registries. `http_server` and `http_client` move the bytes, and
`observability` has the metrics and the log.

Read `content/source.py` first.
"""
