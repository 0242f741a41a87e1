# etcd's image with the server replaced. It keeps what manifests and Compose files rely on: the root
# user, no entry point, the paths, and etcdctl and etcdutl for health checks and restores.
# The build context is target/package; see ../README.md.
ARG BASE=gcr.io/etcd-development/etcd:v3.7.4
FROM $BASE
ARG VERSION=unknown
ARG REVISION=unknown
LABEL org.opencontainers.image.title="Quicraft as etcd" \
      org.opencontainers.image.description="A drop-in replacement for the etcd server" \
      org.opencontainers.image.licenses="Apache-2.0" \
      org.opencontainers.image.version="$VERSION" \
      org.opencontainers.image.revision="$REVISION"
COPY copyright /usr/share/doc/quicraft/
# Two copies, because the base image has no shell that could create a link.
COPY quicraft /usr/local/bin/etcd
COPY quicraft /usr/local/bin/quicraft
EXPOSE 2379/tcp 2380/tcp 2380/udp
