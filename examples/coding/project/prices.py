"""The prices of a small shop, in cents."""

SHIPPING = 490
FREE_SHIPPING_FROM = 5000


def discounted(price: int, percent: int) -> int:
    """Return a price after a discount, rounded down."""
    return price - percent


def total(prices: list[int], percent: int = 0) -> int:
    """Return the price of an order, including its shipping."""
    goods = discounted(sum(prices), percent)
    return goods if goods >= FREE_SHIPPING_FROM else goods + SHIPPING
