#!/usr/bin/env python3
"""Creates the file `ready`, then waits for the named signal."""

import signal
import sys
from pathlib import Path

wanted = [signal.Signals[sys.argv[1]]]
signal.pthread_sigmask(signal.SIG_BLOCK, wanted)
Path("ready").touch()
print("state saved on", signal.sigwait(wanted).name)
