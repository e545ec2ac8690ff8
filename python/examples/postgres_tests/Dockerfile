# PostgreSQL with a shop's database of 100 MB. `shop_tests.py` builds it.
ARG BASE=debian:12-slim
FROM $BASE
RUN apt-get update && apt-get install -y --no-install-recommends \
        postgresql python3-psycopg2 \
    && rm -rf /var/lib/apt/lists/*

# Tests need no durability and no vacuum, and only their own machine can connect. All data fits into the buffers.
RUN echo 'local all all trust' >/etc/postgresql/15/main/pg_hba.conf \
    && for setting in 'fsync off' 'ssl off' 'autovacuum off' 'jit off' 'shared_buffers 160MB'; do pg_conftool 15 main set $setting; done
COPY fixture.sql /shop/
RUN pg_ctlcluster 15 main start \
    && createdb -U postgres shop && psql -U postgres -v ON_ERROR_STOP=1 -f /shop/fixture.sql shop \
    && pg_ctlcluster 15 main stop
COPY database.py /shop/
