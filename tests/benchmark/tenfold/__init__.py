"""Scenes at ten times the usual size, on the ordinary cluster with default settings and private images.

    python -m tests.benchmark.tenfold SCENE [--size N] [--side COMMIT] [--logs DIRECTORY]

Each scene is a module, whose docstring says what happens and what `--size` counts. A scene prints its figures, and
returns what went wrong. Then the command exits with 1. A scene's `OPTIONS` are for `OrdinaryCluster.add_nodes`.
This needs root.
"""
