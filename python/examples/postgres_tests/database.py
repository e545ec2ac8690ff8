"""Runs in the guest while its template is built: starts PostgreSQL, connects to it, and warms it up.

Each fork continues from there, with its own copy of the server.
"""

import subprocess

import psycopg2

# Reads all tables, indexes and catalogs into the server's buffers, with their maps of free space and visibility.
LOAD = """
SELECT pg_prewarm(oid, 'buffer', fork) FROM pg_class, unnest(ARRAY['main', 'fsm', 'vm']) AS fork
WHERE pg_relation_size(oid, fork) > 0;
"""
# The first statement of each kind reads parts of the server's program from disk, and so does the first commit.
# This saves every test that work.
WARM_UP = """
BEGIN;
ALTER TABLE orders ADD COLUMN unused boolean;
UPDATE customers SET balance = (SELECT sum(amount) FROM orders WHERE customer = 2) WHERE id = 2;
DELETE FROM orders WHERE id = 1;
INSERT INTO orders VALUES (0, 2, 0, '');
ROLLBACK;
CREATE TABLE unused (id integer);
DROP TABLE unused;
SELECT 1;
"""

subprocess.run(["pg_ctlcluster", "15", "main", "start"], stdin=subprocess.DEVNULL, check=True)
connection = psycopg2.connect(user="postgres", dbname="shop")


def query(statements: str, reuse_connection: bool = False) -> object:
    """Runs SQL statements on a new connection, and returns the first value of the last one.

    The template's connection is a little faster. But its server process was seeded before the fork, so `random()` and
    `gen_random_uuid()` return the same values in every machine.
    """
    session = connection if reuse_connection else psycopg2.connect(connection.dsn)
    session.autocommit = True
    with session.cursor() as cursor:
        cursor.execute(statements)
        return cursor.fetchone()[0]


query(LOAD, reuse_connection=True)
query(WARM_UP, reuse_connection=True)

# Each test opens a connection, so warm that up too: once with changes to the catalogs, and once after them.
query(WARM_UP)
query("SELECT 1")
