# The server's image. By default it builds from source; with `--build-arg BINARY=ready` it takes the
# binary that lies in deploy/ready/ instead. Needs BuildKit, which builds only the stage in use.
ARG BINARY=source

FROM rust:1.95-bookworm AS source
# RocksDB's bindings are generated with libclang.
RUN apt-get update \
    && apt-get install --yes --no-install-recommends libclang-dev \
    && rm -rf /var/lib/apt/lists/*
# The image's own toolchain, whatever components rust-toolchain.toml asks for.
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
# A user to run it as, who needs no more than these directories: volumes that are mounted here for the
# first time take their owner. The image does not choose that user by itself: etcd's image runs as
# root, and pods and volumes that were made for it know no other owner.
RUN useradd --system --uid 10001 --home-dir /var/lib/orrery orrery \
    && install --directory --owner=orrery --mode=0700 /var/lib/orrery \
    && install --directory --owner=orrery --mode=0755 /certs \
    && install --directory --mode=0700 /var/lib/etcd
COPY --from=binary /orrery /usr/local/bin/orrery
# For the clouds' object stores.
COPY --from=binary /authorities/ /etc/ssl/certs/
# The name that pods and scripts call, with the directory and the ports of etcd's image. etcdctl is
# etcd's own; its image has it.
RUN ln -s orrery /usr/local/bin/etcd
WORKDIR /var/lib/etcd
EXPOSE 2379 2380
# As in etcd's image a command and no entry point: `docker run IMAGE etcd --name ...` works.
CMD ["/usr/local/bin/etcd"]
