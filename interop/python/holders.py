"""Holds slots for longer than they last without heartbeats, and prints when: two readings of CLOCK_MONOTONIC in ns."""

import random
import sys
import threading
import time

from throttlekit import ServiceBackend

address, policy, seconds = sys.argv[1], sys.argv[2], float(sys.argv[3])
end = time.monotonic() + seconds
spans = []


def hold(backend):
    while time.monotonic() < end:
        with backend.admit(policy, "k", heartbeat=True) as admission:
            if admission.allowed:
                first = time.monotonic_ns()
                time.sleep(random.uniform(2.2, 3))
                spans.append((first, time.monotonic_ns()))
        time.sleep(0.05)


with ServiceBackend(address) as backend:
    threads = [threading.Thread(target=hold, args=(backend,)) for _ in range(8)]
    for t in threads:
        t.start()
    for t in threads:
        t.join()
for first, last in spans:
    print(first, last)
