"""Objects in flight on this node, each fetched once for all who want it."""
