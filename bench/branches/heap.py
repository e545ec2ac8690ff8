"""A machine with a heap, and the expected contents of that heap."""

from __future__ import annotations

import random
from array import array
from dataclasses import dataclass, replace
from pathlib import Path

from farfork import Machine

from . import guest
from .guest import PAGES_PER_MIB

SOURCE = Path(guest.__file__).read_text()
# Number of recently changed pages, and of random ones, that `verify` reads.
VERIFIED_PAGES = 8


class ProofError(Exception):
    """A sample did not do the work that it claims."""


@dataclass
class Heap:
    machine: Machine
    stamps: array[int]
    """The expected stamp of each page."""
    last_stamp: int
    recent_pages: list[int]
    """One page of each of the last changes, newest last."""
    rng: random.Random

    @classmethod
    def fill(cls, machine: Machine, size_mib: int) -> Heap:
        machine.eval(f"{SOURCE}\nheap = GuestHeap({size_mib})")

        stamps = array("I")
        for index in range(size_mib):
            stamps += array("I", [index + 1]) * PAGES_PER_MIB
        return cls(machine, stamps, size_mib, [len(stamps) - 1], random.Random(size_mib))

    def copy_for(self, machine: Machine) -> Heap:
        """Returns the heap that a branch or a fork of a checkpoint must have."""
        return replace(self, machine=machine, stamps=self.stamps[:])

    def change_mib(self) -> None:
        """Overwrites one MiB at a random place."""
        index = self.rng.randrange(len(self.stamps) // PAGES_PER_MIB)
        self.machine.eval(f"heap.write_mib({index}, {self.last_stamp + 1})")
        self._record(list(range(index * PAGES_PER_MIB, (index + 1) * PAGES_PER_MIB)))

    def change_pages(self, count: int) -> None:
        """Overwrites `count` random pages."""
        pages = self.rng.sample(range(len(self.stamps)), count)
        self.machine.eval(f"heap.write_pages('{array('I', pages).tobytes().hex()}', {self.last_stamp + 1})")
        self._record(pages)

    def verify_last_change(self, machine: Machine) -> None:
        self._verify_pages(machine, self.recent_pages[-1:])

    def verify(self, machine: Machine) -> None:
        """Checks the last changes and some random pages in a machine that must have this heap."""
        self._verify_pages(machine, self.recent_pages + self.rng.sample(range(len(self.stamps)), VERIFIED_PAGES))

    def _record(self, pages: list[int]) -> None:
        self.last_stamp += 1
        for page in pages:
            self.stamps[page] = self.last_stamp
        self.recent_pages = [*self.recent_pages, self.rng.choice(pages)][-VERIFIED_PAGES:]

    def _verify_pages(self, machine: Machine, pages: list[int]) -> None:
        found = machine.eval(f"list(map(heap.read_stamp, {pages}))")
        expected = [self.stamps[page] for page in pages]
        if found != expected:
            raise ProofError(f"machine {machine.id} has the stamps {found} in pages {pages}; expected {expected}")
