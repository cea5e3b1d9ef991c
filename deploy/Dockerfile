# Server image. Builds from source by default; `--build-arg BINARY=ready` uses the binary in deploy/ready/
# instead. Requires BuildKit, which skips the unused stage.
ARG BINARY=source

FROM rust:1.95-bookworm AS source
# RocksDB's bindings are generated with libclang.
RUN apt-get update \
    && apt-get install --yes --no-install-recommends libclang-dev \
    && rm -rf /var/lib/apt/lists/*
# Use the image's toolchain, ignoring the components listed in rust-toolchain.toml.
ENV RUSTUP_TOOLCHAIN=1.95.0
WORKDIR /source
COPY . .
RUN ROCKSDB_LIB_DIR=$(deploy/rocksdb/build.sh /rocksdb) && export ROCKSDB_LIB_DIR \
    && cargo build --release --locked --bin orrery \
    && deploy/separate-symbols.sh target/release/orrery && cp target/release/orrery /orrery \
    && install -D --mode=0644 /etc/ssl/certs/ca-certificates.crt /authorities/ca-certificates.crt

FROM debian:bookworm-slim AS ready
COPY deploy/ready/orrery /orrery
RUN mkdir /authorities

FROM ${BINARY} AS binary

FROM debian:bookworm-slim
# An unprivileged user that needs only these directories; new volumes mounted here inherit their owner. It is
# not the default user, because etcd's image runs as root and existing pods and volumes rely on that.
RUN useradd --system --uid 10001 --home-dir /var/lib/orrery orrery \
    && install --directory --owner=orrery --mode=0700 /var/lib/orrery \
    && install --directory --owner=orrery --mode=0755 /certs \
    && install --directory --mode=0700 /var/lib/etcd
COPY --from=binary /orrery /usr/local/bin/orrery
# Root CAs for cloud object stores.
COPY --from=binary /authorities/ /etc/ssl/certs/
# Pods and scripts expect the binary name, directory and ports of etcd's image. etcdctl is not included; use
# etcd's image for it.
RUN ln -s orrery /usr/local/bin/etcd
WORKDIR /var/lib/etcd
EXPOSE 2379 2380
# Like etcd's image, set a command and no entry point, so that `docker run IMAGE etcd --name ...` works.
CMD ["/usr/local/bin/etcd"]
