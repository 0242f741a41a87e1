# Adds Quicraft to the etcd image that a cluster already runs. Quicraft takes the place of the etcd
# binary, and runs that binary until all members can be taken over together.
# The build context is target/package; see ../README.md.
ARG BASE
FROM $BASE AS original

FROM $BASE
# The path of the etcd binary in the base image.
ARG ETCD=/usr/local/bin/etcd
COPY --from=original $ETCD /usr/local/libexec/etcd
COPY copyright /usr/share/doc/quicraft/
# Two copies, because the base image may have no shell that could create a link.
COPY quicraft $ETCD
COPY quicraft /usr/local/bin/quicraft
ENV QUICRAFT_ETCD_BINARY=/usr/local/libexec/etcd
EXPOSE 2380/udp
