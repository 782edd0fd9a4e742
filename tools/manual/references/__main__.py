"""``python -m tools.manual.references`` rewrites the generated pages in ``docs/reference``."""

from __future__ import annotations

from tools.manual import ROOT
from tools.manual.references import committed, generate


def main() -> None:
    pages = generate()
    for path in committed().keys() - pages.keys():
        (ROOT / path).unlink()
    for path, text in pages.items():
        (ROOT / path).parent.mkdir(exist_ok=True)
        (ROOT / path).write_text(text, encoding="utf-8")


if __name__ == "__main__":
    main()
