# Server image. Builds from source by default; `--build-arg BINARY=ready` uses the binary in deploy/ready/
# instead. Requires BuildKit, which skips the unused stage.
ARG BINARY=source

FROM rust:1.100-bookworm AS source
# RocksDB's bindings are generated with libclang.
RUN apt-get update \
    && apt-get install --yes --no-install-recommends libclang-dev \
    && rm -rf /var/lib/apt/lists/*
# Use the image's toolchain, ignoring the components listed in rust-toolchain.toml.
ENV RUSTUP_TOOLCHAIN=1.100.1
WORKDIR /source
COPY . .
RUN make build && cp target/release/orrery /orrery \
    && install -D --mode=0644 /etc/ssl/certs/ca-certificates.crt /authorities/ca-certificates.crt

FROM debian:bookworm-slim AS ready
COPY deploy/ready/orrery /orrery
RUN mkdir /authorities

FROM ${BINARY} AS binary

# Unlike the released image, this one has a shell, which compose.yml needs.
FROM debian:bookworm-slim
RUN --mount=target=/source --mount=from=binary,source=/orrery,target=/tmp/orrery \
    dirs=$(/source/deploy/release/image-layout.sh / /tmp/orrery) && chown orrery: $dirs
# Root CAs for cloud object stores.
COPY --from=binary /authorities/ /etc/ssl/certs/
WORKDIR /var/lib/etcd
EXPOSE 2379 2380
# Like etcd's image, set a command and no entry point, so that `docker run IMAGE etcd --name ...` works.
CMD ["/usr/local/bin/etcd"]
