"""Who is in the cluster, who holds what, and what the nodes know of tags."""
