"""The table of results. A row is printed as soon as it is measured, and every sample is saved at once."""

import json
import statistics
import sys
from dataclasses import dataclass

from branches.report import Summary

from .commands import COMMANDS
from .options import Options

CONTROLS = ("host", "qemu", "baseline")
REUSED = "*"

Samples = dict[str, dict[str, list[float]]]
"""Samples in the order in which they were taken, by line and engine. A line is named `ROW` or `ROW: FIGURE`."""


@dataclass(frozen=True)
class Ratio:
    value: float
    is_reused: bool

    def __str__(self) -> str:
        return f"{self.value:.2f}x{REUSED if self.is_reused else ''}"


class Report:
    def __init__(self, options: Options, about: dict[str, str]) -> None:
        self.options = options
        self.about = about
        self.samples: Samples = {}
        self.reused = self._load_controls()

    def add(self, line: str, engine: str, *values: float) -> None:
        self.samples.setdefault(line, {}).setdefault(engine, []).extend(values)
        if self.options.raw:
            # Reused controls are left out, so that a raw file holds one run.
            document = {"about": self.about, "conditions": self._conditions(), "samples": self.samples}
            self.options.raw.write_text(json.dumps(document, indent=1) + "\n")

    def print_header(self) -> None:
        for name, text in self.about.items():
            print(f"{name}: {text}")
        if self.reused:
            print(f"{REUSED}: NOT FROM THIS RUN, but from {self.options.controls}")

        print("\nValues are in ms unless their line has a unit. A ratio divides farfork's p50 by the control's.")
        print(f"{'row':21}{'engine':10}{'n':>4}{'first':>11}{'p50':>11}{'p99':>11}{'ratio':>9}", flush=True)

    def print_row(self, row: str) -> None:
        for line in self.samples:
            if line.partition(":")[0] == row:
                for position, engine in enumerate(self._series(line)):
                    print(f"{'' if position else line:21}{self._format(line, engine)}", flush=True)

    def print_summary(self) -> None:
        """Prints the geometric mean and the worst of the programs' ratios to each control."""
        print()
        for control in CONTROLS:
            ratios = {row: ratio for row in COMMANDS if (ratio := self._ratio(row, control))}
            if not ratios:
                continue

            mean = Ratio(
                statistics.geometric_mean(ratio.value for ratio in ratios.values()),
                any(ratio.is_reused for ratio in ratios.values()),
            )
            worst = max(ratios, key=lambda row: ratios[row].value)
            count = f"{len(ratios)} of {len(COMMANDS)} programs"
            print(f"beside {control}, {count}: geometric mean {mean}, worst {ratios[worst]} ({worst})")

    def _series(self, line: str) -> dict[str, list[float]]:
        series = self.samples.get(line, {}) | self.reused.get(line, {})
        return {engine: series[engine] for engine in ("farfork", *CONTROLS) if engine in series}

    def _format(self, line: str, engine: str) -> str:
        values = self._series(line)[engine]
        summary = Summary.of([{"ms": value} for value in values], "ms")
        assert summary

        name = engine + (REUSED if engine in self.reused.get(line, {}) else "")
        ratio = self._ratio(line, engine) if engine in CONTROLS else None
        return f"{name:10}{summary.n:4}{values[0]:11,.1f}{summary.p50:11,.1f}{summary.p99:11,.1f}{ratio or ''!s:>9}".rstrip()

    def _ratio(self, line: str, control: str) -> Ratio | None:
        medians = {engine: statistics.median(values) for engine, values in self._series(line).items()}
        if "farfork" not in medians or medians.get(control, 0) <= 0:
            return None
        return Ratio(medians["farfork"] / medians[control], control in self.reused.get(line, {}))

    def _conditions(self) -> dict[str, object]:
        """Returns the settings on which the samples of each row and engine depend."""
        scaled_rows = ("tasks", "forks")
        return {
            **COMMANDS,
            **dict.fromkeys(scaled_rows, self.options.scale),
            "humaneval": [self.options.scale, self.options.parallelism],
            "qemu": self.options.cpu_model,
        }

    def _load_controls(self) -> Samples:
        if not self.options.controls:
            return {}

        earlier = json.loads(self.options.controls.read_text())
        changed = {name for name, value in self._conditions().items() if earlier["conditions"].get(name) != value}
        reused: Samples = {}
        for line, series in earlier["samples"].items():
            row = line.partition(":")[0]
            for engine, values in series.items():
                if row not in self.options.rows or engine not in CONTROLS or engine in self.options.engines:
                    continue
                if changed & {row, engine}:
                    print(f"warning: not reusing {engine} for {line}: its command or settings differ", file=sys.stderr)
                    continue
                reused.setdefault(line, {})[engine] = values
        return reused
