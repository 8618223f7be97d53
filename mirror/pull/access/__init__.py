"""Decides who gets an image: the registry decides who may pull from a repository. In an outage, its last answer does.

The cluster shares two facts for this. A *grant* says who may pull from a repository (`mirror.p2p.cluster.grants`), and
a *link* says which objects it has (`mirror.p2p.cluster.links`).

- `check` admits a client to a repository. Its `Admitted` is the only way into `mirror.pull.sources`.
- `clients` recognizes a client by its password, also behind a token, and `guesses` limits attempts to find one.
- `public` finds out which repositories anybody may pull from, and checks their pulls by digest.
- `provenance` keeps an admitted client to the objects of its repository.
- `open_repositories` says which repositories need none of this.

Read `check.py` first.
"""
