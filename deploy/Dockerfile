# docker build -f deploy/Dockerfile -t holdfast .
#
#   docker run -p 6379:6379 -v data:/data holdfast --appendonly yes
#   docker run -p 6379:6379 -v ./holdfast.conf:/etc/holdfast.conf holdfast /etc/holdfast.conf
#   docker run -it --network host holdfast valkey-cli
FROM rust:1-bookworm AS build
WORKDIR /src
COPY . .
RUN cargo build --release --locked --package holdfast-server

FROM debian:trixie-slim
RUN apt-get update \
    && apt-get install -y --no-install-recommends valkey-tools \
    && rm -rf /var/lib/apt/lists/* \
    && useradd --system --user-group --home-dir /data holdfast \
    && install -d -o holdfast -g holdfast /data
COPY --from=build /src/target/release/holdfast /src/target/release/holdfast-server /usr/local/bin/
COPY deploy/docker-entrypoint.sh /usr/local/bin/
# Container ports are unreachable from outside unless published, and every client is remote. As in
# Valkey's image, protected mode is therefore off unless the configuration enables it. Set a
# password if untrusted hosts can reach the port.
ENV HOLDFAST_PROTECTED_MODE=no
WORKDIR /data
VOLUME /data
# Client port and cluster port.
EXPOSE 6379 16379
ENTRYPOINT ["docker-entrypoint.sh"]
CMD ["holdfast-server"]
