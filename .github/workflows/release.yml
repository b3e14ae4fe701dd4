name: Release

on:
  push:
    tags: ["v[0-9]*"]

permissions:
  contents: read

jobs:
  test:
    uses: ./.github/workflows/ci.yml

  weekly:
    uses: ./.github/workflows/nightly.yml

  release:
    needs: [test, weekly]
    runs-on: ubuntu-latest
    timeout-minutes: 90
    permissions:
      contents: write # the release
      packages: write # the image
    env:
      VERSION: ${{ github.ref_name }}
      GH_TOKEN: ${{ github.token }}
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
          fetch-depth: 0 # for the pins
      - uses: actions/setup-go@v5
        with:
          go-version: "1.26" # its latest patch release
          check-latest: true
          cache: false
      - run: scripts/modules.sh check
      - run: make dist IMAGE="ghcr.io/${GITHUB_REPOSITORY,,}"
      - uses: docker/setup-buildx-action@v3
      - name: Publish the image
        run: |
          docker login ghcr.io --username "$GITHUB_ACTOR" --password-stdin <<<"$GH_TOKEN"
          docker buildx build --push --platform linux/amd64,linux/arm64 --build-arg VERSION \
            --tag "ghcr.io/${GITHUB_REPOSITORY,,}:$VERSION" .
      - name: Publish the release
        env:
          PRERELEASE: ${{ contains(github.ref_name, '-') }}
        run: |
          gh release create "$VERSION" dist/* --verify-tag --prerelease="$PRERELEASE" \
            --notes "See the [changelog]($GITHUB_SERVER_URL/$GITHUB_REPOSITORY/blob/$VERSION/CHANGELOG.md)."
