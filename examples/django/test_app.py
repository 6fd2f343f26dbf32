from datetime import timedelta

import tkcoord
from django.test import SimpleTestCase
from tkcoord.testing import Node


class LimitTests(SimpleTestCase):
    def setUp(self):
        self.node = self.enterContext(Node("policies.yaml"))

    def status(self, path):
        return self.client.get(path, headers={"X-Customer": "ann"}).status_code

    def test_upgrade(self):
        self.assertEqual([self.status("/report") for _ in range(4)], [200, 200, 200, 429])
        tkcoord.Client(token=self.node.billing_token).keys.set("reports", "ann", plan="pro")
        self.assertEqual(self.status("/report"), 200)
        with tkcoord.Client().permit("exports", "ann"):
            self.assertEqual(self.status("/export"), 200)

    def test_next_month(self):
        self.assertEqual([self.status("/report") for _ in range(4)], [200, 200, 200, 429])
        self.node.advance(timedelta(days=31))
        self.assertEqual(self.status("/report"), 200)

    def test_one_export_at_a_time(self):
        with tkcoord.Client().permit("exports", "ann"):
            self.assertEqual(self.status("/export"), 429)
        self.assertEqual(self.status("/export"), 200)

    def test_outage(self):
        self.node.stop()
        self.assertEqual(self.status("/report"), 503)
        login = self.client.post("/login", {"user": "ann", "password": "open sesame"})
        self.assertEqual(login.status_code, 200)
