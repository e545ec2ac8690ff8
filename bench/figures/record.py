"""Rows in the format of docs/figures.json, which `bench documents` reads."""

import math
import os
import statistics
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Literal

from branches import host

Unit = Literal["us", "MiB"]


@dataclass(frozen=True)
class Series:
    """Samples. Those of a control have its name."""

    values: Sequence[float]
    unit: Unit
    name: str = ""

    def named(self, name: str) -> "Series":
        return Series(self.values, self.unit, name)


@dataclass(frozen=True)
class Row:
    id: str
    """The name of the row's table."""
    what: str
    unit: Unit
    n: int
    p50: float
    p99: float
    floor_p50: float | None
    control: str
    ratio: float | None
    reach: str
    met: bool | None


@dataclass(frozen=True)
class Table:
    name: str

    def row(
        self,
        what: str,
        subject: Series,
        control: Series | None = None,
        *,
        ratio_max: float | None = None,
        mib_max: float | None = None,
        statistic: Callable[[Sequence[float]], float] = statistics.median,
    ) -> Row:
        """`statistic` is the value of a series that the ratio and the target refer to."""
        figure = statistic(subject.values)
        ratio = figure / statistic(control.values) if control else None

        reach = ""
        met = None
        if ratio is not None and ratio_max is not None:
            reach = f"{round(ratio_max, 2):g}x"
            met = ratio <= ratio_max
        elif mib_max is not None:
            reach = f"{mib_max:g} MiB"
            met = figure <= mib_max

        return Row(
            id=self.name,
            what=what,
            unit=subject.unit,
            n=len(subject.values),
            p50=statistics.median(subject.values),
            p99=sorted(subject.values)[math.ceil(len(subject.values) * 0.99) - 1],
            floor_p50=statistics.median(control.values) if control else None,
            control=control.name if control else "",
            ratio=ratio,
            reach=reach,
            met=met,
        )


def milliseconds(values: Sequence[float]) -> Series:
    return Series([value * 1000 for value in values], "us")


def seconds(values: Sequence[float]) -> Series:
    return milliseconds([value * 1000 for value in values])


def sizes(values_bytes: Sequence[float]) -> Series:
    return Series([value / (1 << 20) for value in values_bytes], "MiB")


def describe_run(commit: str) -> dict[str, object]:
    return {
        "cpu": host.cpu_model(),
        "backend": "software CPU",
        "cores": len(os.sched_getaffinity(0)),
        "memory_bytes": host.sum_sizes("/proc/meminfo", ["MemTotal"]),
        "kernel": os.uname().release,
        "commit": commit,
        "unix_time": int(time.time()),
        "quick": False,
    }
