"""Job agents: agents in ordinary pods, which serve builds and CI jobs in other pods (`docs/guides/ci-jobs.md`).

A job agent is a member like any other, with the layout store. Its clients are not trusted, so they get two listeners of
their own, without the local API (`listeners`). One serves public images to anyone (`rules`, `public`, `proofs`). The
other serves and accepts pushed images, and requires the push token. They are separate because Docker sends its Docker
Hub password to a mirror that asks for a login. Neither port relays a registry's challenge.

**Once the agent has served a manifest, it delivers the whole image,** because Buildah, podman and skopeo cannot return
to the registry, and a push has none. So requests wait under load (`fair_semaphore`), and a blob that does not fit the
cache passes through (`downloads`). What the agent cannot deliver, it refuses at the first manifest (`indexes`,
`mirror.pull.complete_images`). Jobs share the agent's requests to the registry (`single_flight`, `tokens`).

Read `listeners.py` first.
"""
