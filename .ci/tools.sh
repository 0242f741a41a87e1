# Provides the programs that the stages of .ci/full need. To be sourced in the repository's
# root. As root on Debian, it installs the missing ones.

tools=$PWD/target/tools/usr/bin
s3_tools=$PWD/target/tools/s3
deny_tools=$PWD/target/tools/deny
export ETCD=${ETCD:-$tools/etcd} ETCDCTL=${ETCDCTL:-$tools/etcdctl}
export LOAD_PROGRAM=$PWD/target/tools/go/load HOLDER_PROGRAM=$PWD/target/tools/go/holder

# unpack PACKAGE: unpacks a Debian package in target/tools. Installing it could start a service.
unpack() (
    download() { apt-get download -qq "$1"; }
    mkdir -p target/tools && cd target/tools && rm -f "$1"_*.deb &&
        { download "$1" || { apt-get update -qq && download "$1"; }; } &&
        dpkg-deb -x "$1"_*.deb .
)

install_etcd() {
    [[ $ETCD != "$tools/etcd" || -x $ETCD ]] || unpack etcd-server
    [[ $ETCDCTL != "$tools/etcdctl" || -x $ETCDCTL ]] || unpack etcd-client
    "$ETCD" --version && "$ETCDCTL" version && return
    echo "cannot run etcd and etcdctl: set ETCD and ETCDCTL to their absolute paths"
    return 1
}

# build_etcd_client SOURCE PROGRAM: builds a Go file that uses etcd's client.
build_etcd_client() (
    hash go || { echo "cannot build the etcd clients: install Go"; exit 1; }
    mkdir -p target/tools/go && cp "$1" target/tools/go &&
        cd target/tools/go && { [[ -f go.mod ]] || go mod init clients; } &&
        go get go.etcd.io/etcd/client/v3@v3.7.4 && go build -mod=mod -o "$2" "${1##*/}"
)

build_etcd_load() { build_etcd_client tests/privileged/outages/load.go "$LOAD_PROGRAM"; }
build_etcd_holder() { build_etcd_client tests/system/clients/holders/holder.go "$HOLDER_PROGRAM"; }

install_cargo_deny() {
    [[ -x $deny_tools/bin/cargo-deny ]] && return
    micromamba create --yes --quiet --prefix "$deny_tools" --override-channels --channel conda-forge \
        cargo-deny=0.19 && return
    echo "cannot install cargo-deny: install micromamba, or put cargo-deny in $deny_tools/bin"
    return 1
}

install_s3_servers() {
    [[ -x $s3_tools/bin/weed && -x $s3_tools/bin/rclone && -x $s3_tools/bin/minio ]] && return
    micromamba create --yes --quiet --prefix "$s3_tools" --override-channels --channel conda-forge \
        seaweedfs=4.18 rclone=1.73 minio-server=2025.01.20 && return
    echo "cannot install the S3 servers: install micromamba, or put weed, rclone and minio in $s3_tools/bin"
    return 1
}

install_system_tools() {
    command -v mkfs.xfs mkfs.btrfs mkfs.ext4 ip nft | wc -l | grep -qx 5 && return
    apt-get update -qq && apt-get install -y -qq xfsprogs btrfs-progs e2fsprogs iproute2 nftables
}

install_package_tools() {
    local tool
    for tool in cargo-deb cargo-generate-rpm; do
        PATH=$PATH:target/tools/bin command -v "$tool" ||
            cargo install --debug --locked --root target/tools "$tool" || return
    done
    hash dpkg-shlibdeps fish lintian mandoc mmdebstrap qemu-img qemu-system-x86_64 rpm ssh zsh && return
    apt-get update -qq && apt-get install -y -qq --no-install-recommends \
        dpkg-dev fish lintian mandoc mmdebstrap openssh-client qemu-system-x86 qemu-utils rpm zsh
}
