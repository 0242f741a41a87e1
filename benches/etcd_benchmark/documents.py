"""Values that compress like Kubernetes objects."""

import random
from collections.abc import Callable


def documents() -> Callable[[int], bytes]:
    """Returns a function that generates a JSON document of a given size."""
    rng = random.Random(1)
    words = [rng.randbytes(5).hex().encode() for _ in range(200)]
    line = b'{"name":"%s","image":"registry.example/%s","port":%d,"protocol":"TCP"},'

    def document(size: int) -> bytes:
        lines = (line % (*rng.sample(words, 2), rng.randrange(9999)) for _ in range(size // 80))
        return b"".join(lines)[:size]

    return document
