"""Free ports of 127.0.0.1, for servers that must know them before they start."""

import random
import socket
from itertools import islice


def free_ports(wanted: int, *, above: int = 0) -> list[int]:
    """Returns ``wanted`` distinct free ports, below the range for outgoing connections.

    Args:
        above: an offset; for each returned port, ``port + above`` is free too.
    """
    candidates = random.sample(range(10_000, 20_000), 1000)
    return list(islice((port for port in candidates if _is_free(port) and _is_free(port + above)), wanted))


def _is_free(port: int) -> bool:
    with socket.socket() as probe:
        try:
            probe.bind(("127.0.0.1", port))
        except OSError:
            return False
    return True
