"""The mirror's view of the gossiped index: the members, the objects that each holds, and what they know about tags.

`grants.py` and `links.py` share who may pull from a repository, and which objects it has.

Read `index.py` first. `keys.py` defines everything that the mirror stores in the index.
"""
