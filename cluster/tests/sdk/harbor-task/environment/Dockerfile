FROM BASE_IMAGE
WORKDIR /app
COPY input.txt .
RUN echo built >marker
