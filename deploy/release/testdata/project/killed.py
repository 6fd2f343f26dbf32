"""Dies without a chance to stop its node."""

import os
import signal

from tkcoord.testing import Node

with Node("policies.yaml"):
    print("started", flush=True)
    os.kill(os.getpid(), signal.SIGKILL)
