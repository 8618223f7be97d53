"""Other nodes as a source, and this node as theirs: ranking, connections, MAC, upload slots, quarantine."""
