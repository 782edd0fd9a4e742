"""``python -m tools.manual`` builds the site, and fails if a link or an anchor is broken."""

from __future__ import annotations

import shutil
import subprocess
import sys

import yaml

from tools.manual import ROOT
from tools.manual.navigation import configuration, pages_in
from tools.manual.sources import BrokenLinks, collect

OUTPUT = ROOT / "build" / "manual"


def main() -> int:
    config = configuration()
    try:
        files = collect([*pages_in(config["nav"]), *config["extra_css"]])
    except BrokenLinks as error:
        print(error, file=sys.stderr)
        return 1
    shutil.rmtree(OUTPUT, ignore_errors=True)
    for name, content in files.items():
        path = OUTPUT / config["docs_dir"] / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_bytes(content)
    (OUTPUT / "mkdocs.yml").write_text(yaml.safe_dump(config, sort_keys=False), encoding="utf-8")
    built = subprocess.run([sys.executable, "-m", "zensical", "build", "--strict"], cwd=OUTPUT, check=False)
    if built.returncode == 0:
        site = (OUTPUT / config["site_dir"]).relative_to(ROOT)
        print(f"To read the manual, run: python3 -m http.server --bind 127.0.0.1 --directory {site}")
    return built.returncode


if __name__ == "__main__":
    sys.exit(main())
