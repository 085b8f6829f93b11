"""Tests of the addresses that clients get."""

import unittest

from systems import follower_access_point


class AccessPoint(unittest.TestCase):
    def test_the_grpc_client_gets_one_follower_by_host_name(self) -> None:
        points = [follower_access_point("127.0.0.1:1,127.0.0.1:2,127.0.0.1:3", leader) for leader in ("b1", "b2", "b3")]
        self.assertEqual(points, ["localhost:2", "localhost:1", "localhost:1"])
