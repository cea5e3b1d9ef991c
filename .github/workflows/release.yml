# Publishes a release when a version tag is pushed: the files as a GitHub release, and the image and the
# chart in the repository owner's container registry.
name: release

on:
  push:
    tags: ["v*"]

permissions:
  contents: read

jobs:
  test:
    uses: ./.github/workflows/test.yml

  build:
    strategy:
      matrix:
        runner: [ubuntu-24.04, ubuntu-24.04-arm]
    runs-on: ${{ matrix.runner }}
    # The oldest supported system. The image takes its libraries from here.
    container: rust:1.100-bookworm
    timeout-minutes: 180
    steps:
      - uses: actions/checkout@v5
      - uses: actions/setup-go@v6
        with:
          go-version-file: tests/go.mod
          cache: false
      - name: Build
        shell: bash
        run: |
          git config --global --add safe.directory "$PWD"
          make release REGISTRY="ghcr.io/${GITHUB_REPOSITORY_OWNER,,}"
          # The tag must be the version that was built.
          ls "deploy/out/release/orrery-${GITHUB_REF_NAME#v}.tgz"
      - uses: actions/upload-artifact@v4
        with:
          name: ${{ matrix.runner }}
          path: deploy/out/release/

  publish:
    needs: [test, build]
    runs-on: ubuntu-24.04
    permissions:
      contents: write
      packages: write
    env:
      GH_TOKEN: ${{ github.token }}
    steps:
      - uses: actions/checkout@v5
      - uses: actions/download-artifact@v5
        with:
          path: release
          merge-multiple: true
      - name: Push the image and the chart
        run: |
          registry=ghcr.io/${GITHUB_REPOSITORY_OWNER,,} version=${GITHUB_REF_NAME#v}
          podman login --username "$GITHUB_ACTOR" --password-stdin ghcr.io <<<"$GH_TOKEN"
          helm registry login --username "$GITHUB_ACTOR" --password-stdin ghcr.io <<<"$GH_TOKEN"
          podman manifest create orrery
          for image in release/*.oci.tar; do
            podman manifest add orrery "oci-archive:$image:$version"
          done
          for name in $(tar -xOf "$image" manifest.json | jq -r '.[0].RepoTags[]'); do
            podman manifest push --all orrery "docker://$name"
          done
          helm push "release/orrery-$version.tgz" "oci://$registry/charts"
      - name: Publish the files
        run: |
          awk -v heading="## ${GITHUB_REF_NAME#v}" '/^## / { on = ($0 == heading); next } on' CHANGELOG.md >notes.md
          (cd release && sha256sum orrery* >SHA256SUMS)
          gh release create "$GITHUB_REF_NAME" --verify-tag --notes-file notes.md release/*
