#!/bin/bash
# Archives whose bytes depend only on their contents and on SOURCE_DATE_EPOCH.

# archive DIR [TAR_ARGUMENT...]: writes a tar file to standard output.
archive() {
    tar --create --directory "$1" --format=gnu --sort=name --mtime="@${SOURCE_DATE_EPOCH:-0}" \
        --owner=0 --group=0 --numeric-owner "${@:2}"
}

compress() {
    gzip "-${GZIP_LEVEL:-9}" --no-name
}

# oci_image LAYER CONFIG NAME...: writes an OCI image with one layer to standard output. LAYER is a
# tar file, and CONFIG the JSON object with the command and the environment. The archive can be
# loaded by containerd, Podman, skopeo and Docker.
oci_image() (
    local layout layer config manifest
    layout=$(mktemp -d -t orrery-image-XXXXXX)
    trap 'rm -rf "$layout"' EXIT
    mkdir -p "$layout/blobs/sha256"
    layer=$(compress <"$1" | oci_blob "$layout" layer.v1.tar+gzip)
    config=$(jq -nc --argjson config "$2" --arg arch "${ARCH:-$(dpkg --print-architecture)}" \
        --arg id "sha256:$(sha256sum <"$1" | cut -c-64)" --argjson time "${SOURCE_DATE_EPOCH:-0}" \
        '{created: ($time | todate), architecture: $arch, os: "linux", config: $config,
          rootfs: {type: "layers", diff_ids: [$id]}}' | oci_blob "$layout" config.v1+json)
    manifest=$(jq -nc --argjson config "$config" --argjson layer "$layer" \
        '{schemaVersion: 2, mediaType: "application/vnd.oci.image.manifest.v1+json", config: $config,
          layers: [$layer]}' | oci_blob "$layout" manifest.v1+json)
    jq -nc --argjson manifest "$manifest" '{schemaVersion: 2, manifests: [$ARGS.positional[] | $manifest + {
        annotations: {"io.containerd.image.name": ., "org.opencontainers.image.ref.name": sub(".*:"; "")}}]}' \
        --args "${@:3}" >"$layout/index.json"
    # Docker before version 25 reads only this file.
    jq -nc --argjson config "$config" --argjson layer "$layer" 'def blob: "blobs/" + (.digest | sub(":"; "/"));
        [{Config: ($config | blob), Layers: [$layer | blob], RepoTags: $ARGS.positional}]' \
        --args "${@:3}" >"$layout/manifest.json"
    echo '{"imageLayoutVersion":"1.0.0"}' >"$layout/oci-layout"
    archive "$layout" blobs index.json manifest.json oci-layout
)

# oci_blob LAYOUT TYPE: stores standard input, and prints its descriptor.
oci_blob() {
    local digest
    cat >"$1/new"
    digest=$(sha256sum <"$1/new" | cut -c-64)
    jq -nc --arg type "application/vnd.oci.image.$2" --arg digest "sha256:$digest" \
        --argjson size "$(stat -c %s "$1/new")" '{mediaType: $type, digest: $digest, size: $size}'
    mv "$1/new" "$1/blobs/sha256/$digest"
}
