# The metaetcd command, without a shell and for a user other than root:
#
#   docker build --build-arg VERSION="$(scripts/version.sh)" --tag metaetcd .
FROM --platform=$BUILDPLATFORM golang:1.26 AS build
ARG TARGETOS
ARG TARGETARCH
ARG VERSION
WORKDIR /src
COPY . .
RUN --mount=type=cache,target=/go/pkg/mod --mount=type=cache,target=/root/.cache/go-build \
    CGO_ENABLED=0 GOOS=$TARGETOS GOARCH=$TARGETARCH go build -trimpath -o /metaetcd \
    -ldflags "-s -w -X github.com/metaetcd/metaetcd/cmd/metaetcd/internal/buildinfo.version=$VERSION" ./cmd/metaetcd

FROM gcr.io/distroless/static:nonroot
COPY --from=build /metaetcd /usr/local/bin/metaetcd
EXPOSE 2379
ENTRYPOINT ["metaetcd"]
