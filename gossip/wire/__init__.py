"""The message types and their encoding. These modules do no I/O."""
