"""Runs 100 tests that each need a fresh PostgreSQL with 100 MB of data. Each gets a fork of the running server.

The tests commit their changes, and even change the schema, so a rollback could not keep them apart.

python3 shop_tests.py

The first run builds the template `shop`, which stays for later runs. That needs a user with the level `admin`, and nodes
that reach Docker Hub and Debian's mirror. On the software CPU, installing PostgreSQL takes many minutes.
"""

import signal
import sys
from pathlib import Path

import farfork

TEMPLATE = "shop"
CONTEXT = Path(__file__).parent
MAIN = "env PYTHONPATH=/shop python3 /usr/lib/farfork/main.py database"
RAM_MIB = 512
TESTS = 100
TIMEOUT_S = 120

# Closes one customer's account. It fails on a database that another test has used, which has the column and order 0 already.
TEST = """
BEGIN;
ALTER TABLE customers ADD COLUMN closed boolean;
UPDATE customers SET closed = true, balance = balance - (SELECT sum(amount) FROM orders WHERE customer = {0}) WHERE id = {0};
DELETE FROM orders WHERE customer = {0};
INSERT INTO orders VALUES (0, {0}, 5, 'closing fee');
COMMIT;
SELECT id || ' ' || balance || ' ' || (SELECT count(*) FROM orders WHERE customer = {0})
    FROM customers WHERE id = {0} AND closed;
"""


def tests() -> dict[str, str]:
    """Returns the statements of each test, and the value that they must end with."""
    customers = [1 + 97 * number for number in range(TESTS)]
    return {TEST.format(customer): f"{customer} 800 1" for customer in customers}


def run(client: farfork.Client, statements: list[str]) -> list[farfork.TaskResult]:
    job = client.submit(TEMPLATE, statements, eval="import database; print(database.query(INPUT))", task_timeout=TIMEOUT_S)
    try:
        return job.results()
    except (KeyboardInterrupt, SystemExit):
        job.cancel()
        raise


def main() -> None:
    # Clean up after SIGTERM too, with which CI systems cancel a run.
    signal.signal(signal.SIGTERM, lambda number, _: sys.exit(128 + number))

    client = farfork.Client()
    client.build_template(TEMPLATE, context=CONTEXT, ram=RAM_MIB << 20, main=MAIN, log=sys.stderr)

    expected = tests()
    passed = 0
    for result, value in zip(run(client, list(expected)), expected.values(), strict=True):
        if result.stdout == f"{value}\n":
            passed += 1
        else:
            print(f"test {result.task} failed: expected {value}, got", result.stdout, result.stderr, result.detail or "")

    print(passed, "of", TESTS, "tests passed")
    sys.exit(0 if passed == TESTS else 1)


if __name__ == "__main__":
    main()
