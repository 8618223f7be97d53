"""Other nodes as a source of images, and this node as theirs.

`discovery` finds the first other agent, and `cluster` knows which member holds what. `peers` picks a holder and
downloads from it. `transfers` shares a blob while it still arrives, and `pieces` exchanges large blobs in any order.
`coordination` elects the one node that downloads a new blob from the registry.

Read `peers/source.py` first, and then the docstring of `coordination`.
"""
