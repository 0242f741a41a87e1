# Shared helpers that start Quicraft and etcd servers. The caller sets `program` to the Quicraft
# binary. On exit, the processes in `children` are stopped and the directory `work` is removed.

work=$(mktemp -d)
children=()
stop_all() {
  local child
  for child in "${children[@]}"; do kill "$child" 2>/dev/null || true; done
  wait
  rm -rf "$work"
}
trap stop_all EXIT

# start_cluster NODES PORT: starts an empty Quicraft cluster with TLS. Sets `flags` to the etcdctl
# flags that `quicraft cluster` prints, and `child` to the PID of the supervisor.
start_cluster() {
  rm -rf "$work/cluster"
  mkdir "$work/cluster"
  (cd "$work/cluster" && exec "$program" cluster -n "$1" --base-port "$2" >log 2>&1) &
  child=$!
  children+=("$child")
  wait_for "a cluster" grep -q '^etcd clients: ' "$work/cluster/log"
  read -ra flags < <(sed -n 's/^etcd clients: //p' "$work/cluster/log")
  local i
  for i in "${!flags[@]}"; do
    if [[ ${flags[i]} == certs/* ]]; then flags[i]=$work/cluster/${flags[i]}; fi
  done
  wait_for "a leader" quicraft status --check --timeout 1s
}

# make_certs: issues a node and a client certificate in $work/certs. etcd uses them too.
make_certs() {
  [ ! -d "$work/certs" ] || return 0
  "$program" cert init --certs "$work/certs"
  "$program" cert node n1 --host 127.0.0.1 --host localhost --certs "$work/certs"
  "$program" cert client --role admin --certs "$work/certs"
} >/dev/null 2>&1

# start_node PORT TLS SETTING...: starts a single Quicraft node in $work/PORT.node, with its etcd
# API on PORT and `etcd_tls` set to TLS. The node also uses PORT + 1. Sets `child` to its PID. If
# `snapshot` is set, the node is restored from that file first.
start_node() {
  local port=$1 tls=$2 dir=$work/$1.node
  shift 2
  make_certs
  rm -rf "$dir"
  mkdir "$dir"
  {
    printf '%s\n' 'name = "n1"' 'data = "data"' "certs = \"$work/certs\"" "etcd_tls = \"$tls\"" \
      "peer_listen = \"127.0.0.1:$port\"" "client_listen = \"127.0.0.1:$((port + 1))\"" \
      "etcd_listen = \"127.0.0.1:$port\"" "$@" '[[members]]' 'id = 1' 'name = "n1"' \
      "peer = \"127.0.0.1:$port\"" "client = \"127.0.0.1:$((port + 1))\""
  } >"$dir/node.toml"
  local init=(node --init)
  if [ -n "${snapshot:-}" ]; then init=(snapshot restore --skip-revisions 0 "$snapshot"); fi
  (cd "$dir" && "$program" "${init[@]}") >"$dir/log" 2>&1
  (cd "$dir" && exec "$program" node >>log 2>&1) &
  child=$!
  children+=("$child")
  wait_for "a node" is_healthy "$port"
}

# start_etcd PORT FLAG...: starts a single etcd server in $work/PORT.etcd, with TLS if the flags
# include --cert-file. The server also uses PORT + 1.
start_etcd() {
  local port=$1 scheme=http
  shift
  if [[ $* == *--cert-file* ]]; then scheme=https; fi
  local urls=("$scheme://127.0.0.1:$port" "http://127.0.0.1:$((port + 1))")
  etcd --name n1 --data-dir "$work/$port.etcd" --initial-cluster "n1=${urls[1]}" \
    --listen-client-urls "${urls[0]}" --advertise-client-urls "${urls[0]}" \
    --listen-peer-urls "${urls[1]}" --initial-advertise-peer-urls "${urls[1]}" "$@" \
    >"$work/$port.log" 2>&1 &
  child=$!
  children+=("$child")
  wait_for "etcd" is_healthy "$port"
}

is_healthy() {
  local tls=(--cacert "$work/certs/ca.crt" --cert "$work/certs/client.crt"
    --key "$work/certs/client.key")
  curl -sf "http://127.0.0.1:$1/health" || curl -sf "${tls[@]}" "https://127.0.0.1:$1/health"
} >/dev/null 2>&1

# stop_child PID: stops a child process and waits for it to exit.
stop_child() { kill "$1" 2>/dev/null && wait "$1" || true; }

quicraft() { (cd "$work/cluster" && "$program" "$@") >/dev/null 2>&1; }

# wait_for WHAT COMMAND...: retries a command until it succeeds, for at most five minutes.
wait_for() {
  local what=$1 end=$((SECONDS + 300))
  shift
  until "$@"; do
    if [ $SECONDS -ge $end ]; then
      echo "timed out after 300 s waiting for $what" >&2
      return 1
    fi
    sleep 0.3
  done
}

# java_project NAME VERSION: prints a Maven project that depends on this etcd client.
java_project() {
  cat <<XML
<project>
  <modelVersion>4.0.0</modelVersion>
  <groupId>compat</groupId>
  <artifactId>compat</artifactId>
  <version>1</version>
  <dependencies>
    <dependency>
      <groupId>io.etcd</groupId>
      <artifactId>$1</artifactId>
      <version>$2</version>
    </dependency>
  </dependencies>
</project>
XML
}
