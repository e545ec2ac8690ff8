FROM BASE_IMAGE
WORKDIR /app
COPY numbers.txt .
RUN cat /proc/sys/kernel/random/uuid >build-id
