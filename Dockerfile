# The metaetcd command, without a shell and for a user other than root:
#
#   docker build --build-arg VERSION="$(scripts/version.sh)" --tag metaetcd .
FROM --platform=$BUILDPLATFORM golang:1.27 AS build
ARG TARGETOS
ARG TARGETARCH
ARG VERSION
WORKDIR /src
COPY . .
RUN --mount=type=cache,target=/go/pkg/mod --mount=type=cache,target=/root/.cache/go-build \
    GOOS=$TARGETOS GOARCH=$TARGETARCH VERSION=$VERSION scripts/build.sh /out

FROM gcr.io/distroless/static:nonroot
COPY --from=build /out/metaetcd /usr/local/bin/metaetcd
COPY --from=build /src/LICENSE /out/THIRD_PARTY_LICENSES /usr/share/doc/metaetcd/
EXPOSE 2379
ENTRYPOINT ["metaetcd"]
