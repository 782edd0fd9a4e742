"""Makes a descriptor set smaller, for ``make proto``: ``python -m tools.descriptors FILE``."""

from __future__ import annotations

import sys
from pathlib import Path

from google.protobuf.descriptor_pb2 import FileDescriptorSet


def slim(data: bytes) -> bytes:
    """Without the places of single words, such as a field's type. Comments stay, and so do the places of whole
    declarations, whose paths have an even length: generators look their comments up by them. Google's own types lose
    their long comments, and all places lose their line and column numbers."""
    described = FileDescriptorSet.FromString(data)
    for file in described.file:
        places = file.source_code_info.location
        for number in reversed(range(len(places))):
            place = places[number]
            place.span[:] = [0, 0, 0]  # parsers require at least three numbers
            if file.package.startswith("google."):
                for comments in ("leading_comments", "trailing_comments", "leading_detached_comments"):
                    place.ClearField(comments)
            has_comments = place.leading_comments or place.trailing_comments or place.leading_detached_comments
            if len(place.path) % 2 and not has_comments:
                del places[number]
    return described.SerializeToString()


if __name__ == "__main__":
    Path(sys.argv[1]).write_bytes(slim(Path(sys.argv[1]).read_bytes()))
