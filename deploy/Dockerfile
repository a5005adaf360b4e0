# docker build -f deploy/Dockerfile -t holdfast .
#
#   docker run -p 6379:6379 -v data:/data holdfast --appendonly yes
#   docker run -p 6379:6379 -v ./holdfast.conf:/etc/holdfast.conf holdfast /etc/holdfast.conf
#   docker run -it --network host holdfast valkey-cli
FROM rust:1.100-bookworm AS build
WORKDIR /src
COPY . .
RUN cargo build --release --locked --package holdfast-server

FROM debian:trixie-slim
# User 999 owns existing volumes, including those of the official Redis and Valkey images. The users
# and programs of those images keep their names, for Compose files and health checks.
RUN for name in holdfast redis valkey; do \
        groupadd --system --non-unique --gid 999 $name \
        && useradd --system --non-unique --uid 999 --gid 999 --home-dir /data $name || exit; \
    done \
    && install -d -o holdfast -g holdfast /data \
    && apt-get update \
    && apt-get install -y --no-install-recommends ca-certificates valkey-tools \
    && rm -rf /var/lib/apt/lists/* \
    && for name in redis valkey; do \
        ln -s holdfast-server /usr/local/bin/$name-server \
        && ln -s holdfast /usr/local/bin/$name-check-rdb \
        && ln -s holdfast /usr/local/bin/$name-check-aof \
        && ln -s /usr/bin/valkey-cli /usr/local/bin/$name-cli \
        && ln -s /usr/bin/valkey-benchmark /usr/local/bin/$name-benchmark || exit; \
    done
COPY --from=build /src/target/release/holdfast /src/target/release/holdfast-server /usr/local/bin/
COPY deploy/docker-entrypoint.sh /usr/local/bin/
# Container ports are unreachable from outside unless published, and every client is remote. As in
# Valkey's image, protected mode is therefore off unless the configuration enables it. Set a
# password if untrusted hosts can reach the port.
ENV HOLDFAST_PROTECTED_MODE=no
# Kubernetes can verify `runAsNonRoot` only for a numeric user.
USER 999:999
WORKDIR /data
VOLUME /data
# Client port and cluster port.
EXPOSE 6379 16379
ENTRYPOINT ["docker-entrypoint.sh"]
CMD ["holdfast-server"]
