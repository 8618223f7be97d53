"""A seeded chaos test: real containerds pull images through their agents while machines, networks and the registry
fail.

    python -m tests.storm --seconds 600 --seed 1

In each round all nodes pull an image at once, while one or two faults (see `faults`) start and end. One extra node, the
control, pulls the same image directly from the registry at the same time. A failed pull counts against the mirror if
the control's pull worked. Wrong bytes always count against it.
"""
