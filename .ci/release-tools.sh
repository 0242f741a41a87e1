# Provides the programs that the checks of .ci/release need. To be sourced in the repository's root,
# after .ci/tools.sh. It installs Debian's packages on the machine, and all others in target/tools.

programs=$PWD/target/tools/bin
export PATH=$programs:$PATH
# The suites of tests/compat share these directories.
export ETCDS=${ETCDS:-$PWD/target/tools/etcds} CLIENTS=${CLIENTS:-$PWD/target/tools/clients}

# Installs what a check needs. If that fails, the last line of the output is the reason.
install_tools_of() {
    # Every matching arm runs.
    case $1 in
        full/privileged | full/system | full/packages | artifacts) ;&
        compat/rolling | compat/takeover | compat/migrate | compat/members | compat/launchers) ;&
        compat/survival | compat/h2spec)
            unshare --mount --net true || cannot "create namespaces: run as root"
            install_system_tools || cannot "install the file system and network tools"
            ;;&
        build | full/* | compat/* | chart | artifacts | mutants)
            from_debian ca-certificates curl jq openssl procps python3 python3-venv
            ;;&
        full/long | full/privileged | full/system | full/monitoring | mutants) install_etcd ;;&
        build | full/packages) install_package_tools || cannot "install the packaging tools" ;;&
        full/privileged | full/monitoring | compat/* | artifacts) install_go ;;&
        full/monitoring | compat/clients | compat/survival) install_node ;;&
        compat/jetcd | compat/clients | compat/survival) install_java ;;&
        compat/etcd-client | compat/clients) from_debian protobuf-compiler libprotobuf-dev ;;&
        compat/migrate | compat/launchers | compat/envtest) install_kubernetes ;;&
        full/deny | advisories) install_cargo_deny ;;&
        advisories)
            "$deny_tools/bin/cargo-deny" fetch db || cannot "download the RustSec advisory database"
            ;;
        full/s3) install_s3_servers ;;
        compat/migrate) from_debian iptables ;;
        compat/patroni) from_debian postgresql ;;
        chart) install_chart_tools ;;
        fuzzers) install_fuzz_tools ;;
        build) install_build_tools ;;
        artifacts) install_image_tools ;;
    esac
}

cannot() {
    echo "cannot $1"
    exit 1
}

# from_debian PACKAGE...
from_debian() {
    local package missing=()
    for package; do
        [ "$(dpkg-query -Wf '${db:Status-Status}' "$package")" = installed ] || missing+=("$package")
    done
    [ "${#missing[@]}" != 0 ] || return 0

    [ "$(id -u)" = 0 ] || cannot "install ${missing[*]}: run as root"
    apt-get update -qq &&
        DEBIAN_FRONTEND=noninteractive apt-get install -y -qq --no-install-recommends "${missing[@]}" ||
        cannot "install ${missing[*]} from Debian"
}

# from_conda NAME=VERSION PROGRAM...: only these programs join the PATH, because the package's
# dependencies would hide programs of the machine.
from_conda() {
    local prefix=$PWD/target/tools/conda/${1/=/-} program
    if [ ! -e "$prefix/complete" ]; then
        command -v micromamba || cannot "install $1: install micromamba"
        rm -rf "$prefix"
        micromamba create --yes --quiet --prefix "$prefix" --override-channels --channel conda-forge "$1" ||
            cannot "install $1 from conda-forge"
        touch "$prefix/complete"
    fi

    mkdir -p "$programs"
    for program in "${@:2}"; do
        [ -x "$prefix/bin/$program" ] || cannot "find $program in $1"
        ln -sf "$prefix/bin/$program" "$programs"
    done
    hash -r
}

# is_at_least MINIMUM COMMAND...: compares the first version number in the command's output.
is_at_least() {
    local version
    version=$("${@:2}" | grep -oE '[0-9]+\.[0-9.]+' | head -n 1) || return
    printf '%s\n' "$1" "$version" | sort --version-sort --check=quiet
}

# Debian's Go, Node.js and Java are too old.
install_go() { is_at_least 1.27 go version || from_conda go-nocgo=1.27 go; }
install_node() { is_at_least 26 node --version || from_conda nodejs=26 node npm; }

install_java() {
    is_at_least 25 javac --version || from_conda openjdk=25 java javac
    is_at_least 3.10 mvn --version || from_conda maven=3.10 mvn
}

install_kubernetes() {
    from_conda kubernetes-server=1.34 kube-apiserver kubeadm
    from_conda kubernetes-client=1.34 kubectl
}

install_chart_tools() {
    local venv=$PWD/target/tools/python
    from_conda kubernetes-helm=4 helm
    [ ! -x "$programs/kubernetes-validate" ] || return 0
    python3 -m venv "$venv" && "$venv/bin/pip" install -q kubernetes-validate==1.37.0 ||
        cannot "install kubernetes-validate from PyPI"
    ln -sf "$venv/bin/kubernetes-validate" "$programs"
}

install_fuzz_tools() {
    # libFuzzer is written in C++.
    from_debian g++
    hash cargo-fuzz || cargo install --debug --locked --root target/tools cargo-fuzz@0.13.2 ||
        cannot "install cargo-fuzz"
}

install_build_tools() {
    from_debian binutils
    # Without it, packaging/release would omit the profile-guided optimization.
    rustup component add llvm-tools || cannot "install llvm-tools with rustup"
}

install_image_tools() {
    from_debian buildah
    # The base image of the test has etcdutl, which Debian's etcd lacks.
    tests/compat/install-etcd 3.7 "$ETCDS/3.7" || cannot "install etcd 3.7"
}
