"""What an agent tells programs on its own machine."""
