"""Decides who gets an image: the registry decides who may pull from a repository. In an outage, its last answer does.

The cluster shares two facts for this. A *grant* says who may pull from a repository (`mirror.p2p.cluster.grants`), and
a *link* says which objects it has (`mirror.p2p.cluster.links`).

- `check` admits a client to a repository. Its `Admitted` is the only way into `mirror.pull.sources`. `admissions` and
  `open_images` remember the running pulls.
- `clients` recognizes a client by its password, also behind a token, and `guesses` limits attempts to find one.
  `node_credentials` says what this node adds to that password.
- `proof` says what an answer proves, `inquiry` asks its further questions, and `answers` records the result.
- `public` finds out what is served without a password, with the requests of `anonymous`. `stored` does so for images
  that no client pulls.
- `password_checks` asks the same for a password with which no pod has pulled yet.
- `open_here` and `open_repositories` say which repositories need no password: on this node, and on all.
- `provenance` keeps an admitted client to the objects of its repository.

Read `check.py` and `proof.py` first.
"""
