# The image of `make release`. It builds from source by default; `--build-arg LAYER=ready` uses a result of `make image-layer`
# in deploy/ready/ instead. Requires BuildKit, which skips the unused stage.
ARG LAYER=source

FROM rust:1.100-bookworm AS source
# Use the image's toolchain, ignoring the components listed in rust-toolchain.toml.
ENV RUSTUP_TOOLCHAIN=1.100.1
WORKDIR /source
COPY . .
RUN make image-layer && mkdir /image && tar --extract --numeric-owner --file deploy/out/layer.tar --directory /image

FROM scratch AS ready
ADD deploy/ready/layer.tar /image/

FROM ${LAYER} AS layer

FROM scratch
COPY --from=layer /image/ /
ENV PATH=/usr/local/bin
WORKDIR /var/lib/etcd
EXPOSE 2379 2380
# Like etcd's image, set a command and no entry point, so that `docker run IMAGE etcd --name ...` works.
CMD ["/usr/local/bin/etcd"]
