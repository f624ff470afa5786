"""An application with a `Worker`, as the ``program`` of a `tests.support.daemons.daemon.Daemon`."""

import os
import signal
import socket
import sys

from chronosd import Worker

if __name__ == "__main__":
    with Worker.from_config(sys.argv[-1]) as worker:
        signal.signal(signal.SIGTERM, lambda *_: worker.stop())
        with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as notify:
            notify.sendto(b"READY=1", "\0" + os.environ["NOTIFY_SOCKET"][1:])
        worker.wait()
