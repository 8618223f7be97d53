"""Code that only programs written against an earlier release use. The agent never imports it.

`mirror.compat.released` maps the former import paths to these modules. A module here is either an adapter that offers
an old signature on today's code, or code that was removed from the agent. The docstrings of removed code describe how
it worked as part of the agent.
"""
