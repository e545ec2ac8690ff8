# A running PostgreSQL as a test fixture: each fork has its own copy of the database `test`.
#
#   farfork template build postgres recipes/postgres
ARG BASE=debian:12-slim
FROM $BASE
RUN apt-get update && apt-get install -y --no-install-recommends \
        postgresql \
    && rm -rf /var/lib/apt/lists/*

# A fixture needs no durability, and only its own machine can connect.
RUN printf 'local all all trust\nhost all all 127.0.0.1/32 trust\nhost all all ::1/128 trust\n' >/etc/postgresql/15/main/pg_hba.conf \
    && pg_conftool 15 main set fsync off && pg_conftool 15 main set ssl off
COPY fixture.sql /fixture.sql
RUN pg_ctlcluster 15 main start \
    && createdb -U postgres test && psql -U postgres -v ON_ERROR_STOP=1 -f /fixture.sql test \
    && pg_ctlcluster 15 main stop
ENV PGUSER=postgres PGDATABASE=test
HEALTHCHECK CMD psql -c 'SELECT 1'
CMD ["pg_ctlcluster", "--foreground", "15", "main", "start"]
