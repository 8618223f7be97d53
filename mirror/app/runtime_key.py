"""Makes sure that the runtimes accept a starting agent, even if its key was lost while it was down."""

import logging
from typing import TYPE_CHECKING

from mirror.config.runtimes.stale_certificates import renew_certificates
from mirror.core.error_text import describe_error

if TYPE_CHECKING:
    from mirror.config.runtimes.agent_key import ServedKey
    from mirror.config.settings.settings import Settings

log = logging.getLogger("mirror.app")


def restore_trust(settings: Settings, key: ServedKey) -> None:
    """Load the key, make a new one if the runtimes need it, and give them its certificate. Blocks.

    The chart's and the service's agent cannot write those files. `skvaller configure` runs beside them at each start.
    """
    if not (key.encrypt and key.file):
        return
    key.certificate()  # from now on, the agent can restore a lost key file
    ports = settings.client_ports
    try:
        changes = renew_certificates(settings.registries_dir, settings.registries_conf, ports, key.provide)
    except OSError as error:
        log.warning("the runtime cannot check the agent, because it has no key: %s", describe_error(error))
        return
    for change in changes:
        if change.failed:
            log.info("%s has an earlier certificate until `skvaller configure` runs", change.path)
        else:
            log.info("put the agent's new certificate into %s", change.path)
