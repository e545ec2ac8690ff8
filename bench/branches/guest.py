"""The heap, which lives in the guest's main process. `heap.py` sends this source there.

Each page is a piece of one random pool, with a stamp in its first eight bytes. Copying is far cheaper than generating random
bytes on the software CPU. The pool is much longer than the 64 KiB that farfork compresses at a time, and the stamp makes pages
from the same piece distinct.
"""

import mmap
import os

PAGE = 4096
MIB = 1 << 20
PAGES_PER_MIB = MIB // PAGE
WORDS_PER_PAGE = PAGE // 8


class GuestHeap:
    def __init__(self, size_mib: int) -> None:
        self.pool = memoryview(os.urandom(2 * MIB))
        memory = mmap.mmap(-1, size_mib * MIB, mmap.MAP_PRIVATE)
        # Huge pages save the guest most of its page faults. numpy requests them for large arrays too.
        memory.madvise(mmap.MADV_HUGEPAGE)
        self.data = memoryview(memory)
        self.words = self.data.cast("Q")

        for index in range(size_mib):
            self.write_mib(index, index + 1)

    def write_mib(self, index: int, stamp: int) -> None:
        first = index * PAGES_PER_MIB
        self.data[index * MIB : (index + 1) * MIB] = self.piece(first, stamp, MIB)

        stamps = memoryview(stamp.to_bytes(8, "little") * PAGES_PER_MIB).cast("Q")
        self.words[first * WORDS_PER_PAGE : (first + PAGES_PER_MIB) * WORDS_PER_PAGE : WORDS_PER_PAGE] = stamps

    def write_pages(self, numbers: str, stamp: int) -> None:
        """`numbers` is an array of 32-bit page numbers in hex, which is cheaper to compile than a list."""
        for page in memoryview(bytes.fromhex(numbers)).cast("I"):
            self.data[page * PAGE : (page + 1) * PAGE] = self.piece(page, stamp, PAGE)
            self.words[page * WORDS_PER_PAGE] = stamp

    def read_stamp(self, page: int) -> int | None:
        """Returns a page's stamp, or None if the rest of the page does not match it."""
        stamp = self.words[page * WORDS_PER_PAGE]
        content = self.data[page * PAGE + 8 : (page + 1) * PAGE]
        return stamp if content.tobytes() == self.piece(page, stamp, PAGE)[8:].tobytes() else None

    def piece(self, page: int, stamp: int, length: int) -> memoryview:
        # The stamp moves the piece, so that a change replaces the whole page. It moves by multiples of 64 KiB and a few words,
        # so that neighbouring pages with different stamps still have almost nothing in common.
        start = page % PAGES_PER_MIB * PAGE + stamp % 16 * 65536 + stamp % 7 * 8
        return self.pool[start : start + length]
