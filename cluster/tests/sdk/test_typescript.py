"""Builds the npm package, installs it outside the checkout, and runs `client.test.mts` and the example against it."""

import os
import shutil
import subprocess
from pathlib import Path

HERE = Path(__file__).parent


def test_the_npm_package(tmp_path: Path) -> None:
    def run(*command: str | Path) -> None:
        subprocess.run(command, cwd=tmp_path, env=os.environ | {"HOME": str(tmp_path)}, check=True, timeout=900)

    modules = Path(os.environ["NODE_MODULES"])
    run(HERE.parents[2] / "typescript/build.sh", tmp_path)
    (package,) = tmp_path.glob("farfork-*.tgz")
    run("npm", "install", "--offline", "--no-audit", "--prefix", tmp_path, package)
    assert [path.name for path in tmp_path.glob("node_modules/[!.]*")] == ["farfork"]
    shutil.copy(HERE / "client.test.mts", tmp_path)
    shutil.copy(HERE.parents[2] / "typescript/examples/best_fix.mts", tmp_path)
    options = ["--strict", "--skipLibCheck", "--target", "es2022", "--module", "nodenext", "--lib", "es2023,esnext.disposable"]
    run(modules / ".bin/tsc", *options, "--typeRoots", modules / "@types", "--types", "node", "client.test.mts", "best_fix.mts")
    run("node", "--test-reporter=spec", "client.test.mjs")

    printed = subprocess.check_output(["node", "best_fix.mjs", "py"], cwd=tmp_path, text=True, timeout=900)
    assert printed == "merged fix 3 of 3; the test passes\n"
