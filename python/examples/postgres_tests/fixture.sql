CREATE TABLE customers (id integer PRIMARY KEY, name text NOT NULL, balance integer NOT NULL);
CREATE TABLE orders (id integer NOT NULL, customer integer NOT NULL, amount integer NOT NULL, note text NOT NULL);

INSERT INTO customers SELECT id, 'customer ' || id, 1000 FROM generate_series(1, 10000) AS id;
INSERT INTO orders SELECT id, 1 + id % 10000, 10, repeat(md5(id::text), 12) FROM generate_series(1, 200000) AS id;

ALTER TABLE orders ADD PRIMARY KEY (id), ADD FOREIGN KEY (customer) REFERENCES customers;
CREATE INDEX ON orders (customer);
CREATE EXTENSION pg_prewarm;
VACUUM FREEZE ANALYZE;
