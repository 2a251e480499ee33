"""Small real PDFs and images."""

from __future__ import annotations

import io
from typing import Any

from PIL import Image


def picture(*colors: Any, kind: str = "PNG", mode: str = "RGB", **options: Any) -> bytes:
    """Return an image or a scanned PDF with one page of 60 by 40 pixels for each color."""
    first, *rest = (Image.new(mode, (60, 40), color) for color in colors)
    data = io.BytesIO()
    first.save(data, kind, **({"save_all": True, "append_images": rest} if rest else {}), **options)
    return data.getvalue()


def form(value: str, trailer: str = "") -> bytes:
    """Return a PDF whose only content is a form field."""
    font = "/DR<</Font<</Helv<</Type/Font/Subtype/Type1/BaseFont/Helvetica>>>>>>"
    objects = [
        f"/Type/Catalog/Pages 2 0 R/AcroForm<</Fields[4 0 R]{font}>>",
        "/Type/Pages/Kids[3 0 R]/Count 1",
        "/Type/Page/Parent 2 0 R/MediaBox[0 0 200 841.89]/Annots[4 0 R]",
        f"/Subtype/Widget/FT/Tx/T(total)/V({value})/Rect[10 10 190 50]/F 4/DA(/Helv 20 Tf 0 g)",
    ]
    body = "".join(f"{at} 0 obj\n<<{text}>>\nendobj\n" for at, text in enumerate(objects, 1))
    return f"%PDF-1.4\n{body}trailer\n<</Root 1 0 R{trailer}>>\n%%EOF\n".encode()


ENCRYPTED = form("1", f"/Encrypt<</Filter/Standard/V 1/R 2/P -4/O({'o' * 32})/U({'u' * 32})>>")
