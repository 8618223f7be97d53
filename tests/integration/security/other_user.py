"""Runs programs as an ordinary user of a node."""

AS_OTHER_USER = (
    *("setpriv", "--reuid=65534", "--regid=65534", "--clear-groups"),
    # The checkout and its Python may be in root's home directory.
    *("--inh-caps=+dac_read_search", "--ambient-caps=+dac_read_search", "--"),
)
