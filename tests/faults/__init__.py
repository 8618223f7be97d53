"""Fault injection: the agent's system calls fail one at a time, and the worst result may be a fallback to the registry.

`injection` makes calls fail, `scene` runs agents that pull from each other, and `pulls` lists the ways to pull. `suite`
combines them.
"""
