"""Builds the npm package, installs it outside the checkout, and runs `client.test.mts` and the example against it."""

import os
import shutil
import subprocess
from pathlib import Path

HERE = Path(__file__).parent
CHECKOUT = HERE.parents[2]


def test_the_npm_package(tmp_path: Path) -> None:
    def run(*command: str | Path) -> None:
        subprocess.run(command, cwd=tmp_path, env=os.environ | {"HOME": str(tmp_path)}, check=True, timeout=900)

    modules = Path(os.environ["NODE_MODULES"])
    run(CHECKOUT / "typescript/build.sh", tmp_path)
    (package,) = tmp_path.glob("farfork-*.tgz")

    # There is no network, so the package's dependency comes from the cache.
    offline = ["--offline", "--no-audit", "--ignore-scripts", "--prefix", str(tmp_path)]
    run("npm", "install", *offline, package, modules / "smol-toml")
    assert sorted(path.name for path in tmp_path.glob("node_modules/[!.]*")) == ["farfork", "smol-toml"]

    shutil.copy(HERE / "client.test.mts", tmp_path)
    shutil.copy(CHECKOUT / "typescript/examples/best_fix.mts", tmp_path)
    shutil.copy(CHECKOUT / "crates/dockerfile/tests/dockerignore.json", tmp_path)

    options = ["--noEmit", "--strict", "--skipLibCheck", "--target", "esnext", "--module", "nodenext", "--types", "node"]
    run(modules / "typescript-7/bin/tsc", *options, "--typeRoots", modules / "@types", "client.test.mts")
    run("node", "--test-reporter=spec", "client.test.mts")

    printed = subprocess.check_output(["node", "best_fix.mts", "py"], cwd=tmp_path, text=True, timeout=900)
    assert printed == "merged fix 3 of 3; the test passes\n"
