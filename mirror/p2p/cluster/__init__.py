"""The mirror's view of the gossiped index: the members, the objects that each holds, and what they know about tags.

Read `index.py` first. `keys.py` defines everything that the mirror stores in the index.
"""
