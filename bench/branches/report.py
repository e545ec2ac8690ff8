"""Rows of results. Each is printed and saved as soon as it is measured."""

import json
import math
import statistics
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any, Literal

from .cluster import Sample

# The scale and symbol for each suffix of a value's name.
UNITS = {"ms": (1, "ms"), "bytes": (1 << 20, "MiB")}


@dataclass(frozen=True)
class Limit:
    """Upper bounds for a row. Missing the target calls for an explanation, and missing the floor is a defect."""

    target: float
    floor: float | None = None
    unit: Literal["x", " MiB"] = "x"
    """`x` bounds the ratio to the control, and ` MiB` the value itself."""

    def judge(self, value: float | None) -> str:
        if value is None:
            return "unknown"
        if value <= self.target:
            return "met"
        return "missed" if self.floor is None or value <= self.floor else "MISSED THE FLOOR"

    def __str__(self) -> str:
        return f"target {self.target:g}{self.unit}, " + (f"floor {self.floor:g}{self.unit}" if self.floor else "no floor")


def condition(bound: float, unit: Literal["x", " MiB"] = "x") -> Limit:
    """Returns the limit of a count, whose target is also its floor."""
    return Limit(bound, bound, unit)


@dataclass(frozen=True)
class Summary:
    n: int
    p50: float
    p99: float
    mean: float

    @classmethod
    def of(cls, samples: list[Sample], name: str) -> "Summary | None":
        """Summarizes one value of the samples, in its unit. Returns None if the program does not report it."""
        if not samples or any(name not in sample for sample in samples):
            return None

        values = sorted(sample[name] / unit_of(name)[0] for sample in samples)
        return cls(len(values), statistics.median(values), values[math.ceil(len(values) * 0.99) - 1], statistics.mean(values))


class Report:
    def __init__(self, rows: list[str], path: Path | None, about: dict[str, str]) -> None:
        self.wanted_rows = rows
        self.path = path
        self.document: dict[str, Any] = {"about": about, "rows": [], "samples": {}}

    def keep(self, name: str, samples: list[Sample]) -> None:
        """Saves raw samples."""
        self.document["samples"][name] = samples
        self._save()

    def add(
        self,
        key: str,
        subject: str,
        value: str,
        samples: list[Sample],
        control: list[Sample],
        limit: Limit | None,
        *,
        control_value: str | None = None,
        statistic: Literal["p50", "mean"] = "p50",
    ) -> None:
        """Adds a row that compares `value` in `samples` with `control_value`, by default the same one, in `control`."""
        if key not in self.wanted_rows:
            return

        measured = Summary.of(samples, value)
        reference = Summary.of(control, control_value or value)
        figure = getattr(measured, statistic) if measured else None
        control_figure = getattr(reference, statistic) if reference else None
        ratio = ratio_of(figure, control_figure)
        verdict = limit and limit.judge(ratio if limit.unit == "x" else figure)

        unit = unit_of(value)[1]
        parts = ["unknown"]
        if measured:
            mean = f", mean {measured.mean:,.1f}" if statistic == "mean" else ""
            parts = [f"n {measured.n}, p50 {measured.p50:,.1f}, p99 {measured.p99:,.1f}{mean} {unit}"]
        if control_figure is not None:
            parts.append(f"control {control_figure:,.1f} {unit}" + ("" if ratio is None else f", ratio {ratio:.2f}"))
        if limit:
            parts.append(f"{limit}: {verdict}")
        print(f"{key:3} {subject}: {'; '.join(parts)}", flush=True)

        row = {"key": key, "subject": subject, "value": value, "unit": unit, "statistic": statistic, "ratio": ratio}
        details = {"measured": measured, "control": reference, "limit": limit}
        self.document["rows"].append(
            row | {name: part and asdict(part) for name, part in details.items()} | {"verdict": verdict}
        )
        self._save()

    def _save(self) -> None:
        if self.path:
            self.path.write_text(json.dumps(self.document, indent=1) + "\n")


def ratio_of(figure: float | None, control: float | None) -> float | None:
    if figure is None or control is None:
        return None
    if control <= 0:
        return 1 if figure == control else None
    return figure / control


def unit_of(name: str) -> tuple[int, str]:
    return UNITS[name.rpartition("_")[2]]
