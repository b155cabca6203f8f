# Builds the packages of a pushed tag vVERSION and attaches them to its release.
# See docs/internals/releases.md.
name: release

on:
  push:
    tags: ["v[0-9]*"]

permissions: {}

concurrency: release-${{ github.ref }}

defaults:
  run:
    shell: bash

jobs:
  # This job runs the build scripts of dependencies, so its token cannot write.
  package:
    runs-on: ubuntu-24.04
    timeout-minutes: 240
    permissions:
      contents: read
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false

      - name: Check that the tag is the version
        run: |
          for file in Cargo.toml framework-sdk/python/pyproject.toml src/package/chart/Chart.yaml; do
            version=$(sed -nE '/^version( =|:) /{s/.* "?([^"]+)"?$/\1/p;q}' "$file")
            if [[ $GITHUB_REF_NAME != "v$version" ]]; then
              echo "::error file=$file::the tag is $GITHUB_REF_NAME, but the version is $version"
              exit 1
            fi
          done

      - name: Install the packaging tools
        run: |
          sudo apt-get update
          sudo apt-get install --yes --no-install-recommends \
            binutils dpkg gcc libc6-dev qemu-user-static rpm

      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version

      # xtask installs the compilers for glibc 2.28 with it.
      - uses: mamba-org/setup-micromamba@v3
        with:
          init-shell: none

      - name: Install the Rust of rust-toolchain.toml
        run: rustup toolchain install --no-self-update

      # Both builds share target/dist, so that the second one's SHA256SUMS lists every file.
      - run: cargo xtask package --arch x86_64
      - run: cargo xtask package --arch aarch64

      - uses: actions/upload-artifact@v7
        with:
          name: dist
          path: target/dist
          if-no-files-found: error
          retention-days: 7

  publish:
    needs: package
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    permissions:
      contents: write
    steps:
      - uses: actions/download-artifact@v8
        with:
          name: dist
          path: dist

      - name: Attach the packages to the release
        working-directory: dist
        env:
          GH_TOKEN: ${{ github.token }}
          GH_REPO: ${{ github.repository }}
        run: |
          sha256sum --check SHA256SUMS
          tag=$GITHUB_REF_NAME
          if gh release view "$tag" >/dev/null; then
            gh release upload "$tag" --clobber ./*
          else
            changelog=$GITHUB_SERVER_URL/$GH_REPO/blob/$tag/CHANGELOG.md
            flags=(--verify-tag --title "mete ${tag#v}" --notes "See the [changelog]($changelog).")
            [[ $tag != *-* ]] || flags+=(--prerelease)
            gh release create "$tag" "${flags[@]}" ./*
          fi
