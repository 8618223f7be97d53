"""Agents in front of a real Harbor, Distribution and zot, whose parts fail one at a time: `tox -e real-registries`.

A node without an agent is the judge. `cluster.py` has the rules, and the run ends with a table of all results.
`tox -e real-registries -- --agents COMMIT` runs the agents of an earlier release.
"""
