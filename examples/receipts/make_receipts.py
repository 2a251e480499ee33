"""Write twelve receipts to receipts/, and their true values to expected.csv."""

import datetime as dt
import random
from decimal import Decimal
from pathlib import Path

from PIL import Image, ImageDraw, ImageFilter

SHOPS = ["Harbour Books", "Corner Market", "Maple Hardware", "Station Kiosk"]
ITEMS = ["Batteries", "Notebook", "Coffee", "Gloves", "Tape", "Map"]

rng = random.Random(0)
Path("receipts").mkdir(exist_ok=True)
expected = ["name,shop,date,total"]
for number, suffix in enumerate(["pdf", "png", "jpg"] * 4, 1):
    shop, date = rng.choice(SHOPS), dt.date(2026, 10, rng.randint(1, 31))
    prices = {item: Decimal(rng.randint(100, 4000)).scaleb(-2) for item in rng.sample(ITEMS, 3)}
    total = sum(prices.values())
    items = "\n".join(f"{item}  {price}" for item, price in prices.items())
    text = f"{shop}\n{date:%d %b %Y}\n\n{items}\n\nTOTAL  {total}"
    page = Image.new("L", (400, 500), "white")
    ImageDraw.Draw(page).multiline_text((50, 50), text, font_size=30, spacing=18)
    if suffix == "jpg":  # A scan is skewed, blurred and grainy.
        page = page.rotate(rng.uniform(-4, 4), fillcolor="gray").filter(ImageFilter.SMOOTH)
        page = Image.blend(page, Image.effect_noise(page.size, 50), 0.2)
    page.save(f"receipts/{number:02}.{suffix}")
    expected.append(f"{number:02}.{suffix},{shop},{date},{total}")
Path("expected.csv").write_text("\n".join(expected))
