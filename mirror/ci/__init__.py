"""Job agents: agents in ordinary pods, which serve builds and CI jobs in other pods (`docs/guides/ci-jobs.md`).

A job agent is an ordinary member. Its store is a cache directory (`mirror.stores.oci_layout`), and not a runtime's. Its
clients are not trusted, so they get two listeners of their own, without the local API (`listeners`):

- The *mirror port* serves public images to any client (`rules`, `public`, `proofs`).
- The *push port* serves and accepts pushed images, and requires the push token.

The ports are separate because Docker sends its Docker Hub password to a mirror that asks for a login. Neither port
relays a registry's challenge.

**Once the agent has served a manifest, it must deliver the whole image.** Buildah, podman and skopeo cannot fall back
to the registry in the middle of an image, and a pushed image has no registry. So under load, requests wait rather than
fail (`fair_semaphore`). A blob that does not fit the cache is streamed without being cached (`downloads`). An image
that the agent cannot deliver is refused at its first manifest (`indexes`, `mirror.pull.complete_images`).

Jobs share the agent's requests to the registry (`single_flight`, `tokens`).

A job agent does not count as a copy of an image, so the loss of its cache loses no pushed image. If its node loses
power, BuildKit waits about three minutes before it continues elsewhere.

Read `listeners.py` first.
"""
