# Replace these services with your own.
services:
  web:
    image: busybox-local
    command: [/bin/busybox, httpd, -f, -h, /www]
    tmpfs: [/www]
    ports: ["8080:80"]
    healthcheck:
      test: [CMD, /bin/busybox, nc, 127.0.0.1, "80", -e, /bin/busybox, "true"]
      interval: 10s
      timeout: 60s
  client:
    image: busybox-local
    command: [/bin/busybox, sleep, inf]
    depends_on:
      web: {condition: service_healthy}
