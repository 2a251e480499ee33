"""Tests of discounts."""

import unittest

from prices import discounted


class Discounts(unittest.TestCase):
    def test_percent(self) -> None:
        self.assertEqual(discounted(2000, 10), 1800)

    def test_rounds_down(self) -> None:
        self.assertEqual(discounted(999, 10), 899)
