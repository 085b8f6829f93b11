"""Runs a program that uses the official client: loopback.py PROGRAM [ARGUMENT...].

The client finds its own address by connecting a UDP socket to a public address.
Tests must not address other hosts, so this replaces that lookup and nothing else.
"""

import runpy
import sys
from unittest.mock import patch

from rocketmq.v5.util.misc import Misc

# Never undone: the client's threads outlive the program's main module.
patch.object(Misc, "get_local_ip", staticmethod(lambda: "127.0.0.1")).start()
del sys.argv[0]
runpy.run_path(sys.argv[0], run_name="__main__")
