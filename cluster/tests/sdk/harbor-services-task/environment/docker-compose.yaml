services:
  main:
    depends_on: {server: {condition: service_healthy}}
  server:
    build: .
    init: true
    command: sh -c 'echo 42 >answer; exec python3 -m http.server 8000'
    healthcheck: {test: [CMD, bash, -c, "</dev/tcp/127.0.0.1/8000"], interval: 1s, retries: 120}
