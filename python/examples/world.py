"""A simulation with a large state, which `large_search.py` runs in machines. It knows nothing about searching or saving."""

import random
import zlib

STEP_BYTES = 1 << 20
SAMPLE_BYTES = 4096


class World:
    def __init__(self, size_mib: int) -> None:
        # Each block is another part of the noise, so no two pages are equal, and no single page can be compressed.
        noise = random.Random(0).randbytes(2 * STEP_BYTES)
        self.state = bytearray(size_mib * STEP_BYTES)
        for block in range(size_mib):
            offset = block * 1021 % STEP_BYTES
            self.state[block * STEP_BYTES : (block + 1) * STEP_BYTES] = noise[offset : offset + STEP_BYTES]

        self.changed: list[int] = []
        self.score = 0

    def step(self, choice: int) -> int:
        """Changes 1 MiB of the state, and returns the new score, which depends on the changes of all steps so far."""
        rng = random.Random(f"{self.score}/{choice}")
        start = rng.randrange(len(self.state) - STEP_BYTES)
        table = bytes(rng.sample(range(256), 256))
        self.state[start : start + STEP_BYTES] = self.state[start : start + STEP_BYTES].translate(table)

        self.changed.append(start)
        self.score = zlib.crc32(b"".join(self.state[at : at + SAMPLE_BYTES] for at in self.changed))
        return self.score
