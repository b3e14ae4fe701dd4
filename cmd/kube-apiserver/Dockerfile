# The linked kube-apiserver, as a replacement for Kubernetes' own image. Build it
# in the root of the repository: make image-kube-apiserver
FROM --platform=$BUILDPLATFORM golang:1.27 AS build
ARG TARGETOS
ARG TARGETARCH
WORKDIR /src
COPY . .
RUN --mount=type=cache,target=/go/pkg/mod --mount=type=cache,target=/root/.cache/go-build \
    CGO_ENABLED=0 GOOS=$TARGETOS GOARCH=$TARGETARCH cmd/kube-apiserver/build.sh /out/kube-apiserver

# It runs as root, because only root can read kubeadm's keys.
FROM gcr.io/distroless/static
COPY --from=build /out/kube-apiserver /usr/local/bin/kube-apiserver
COPY --from=build /src/LICENSE /usr/share/doc/metaetcd/
ENTRYPOINT ["kube-apiserver"]
