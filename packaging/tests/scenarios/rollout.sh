# The supervised rollout from Debian's etcd-server, up to the purge of that package. Each member
# keeps its data in a different layout, and has a TLS key that only etcd's user or group can read.

layouts=(
  [1]=''
  [2]='ETCD_DATA_DIR="/var/lib/etcd"'
  [3]='DAEMON_ARGS="--wal-dir /var/lib/etcd/wal"'
)
key_owners=([1]=etcd:etcd [2]=root:etcd [3]=etcd:root)

issue_certificates() {
  local machine
  quicraft cert init
  for machine in 1 2 3; do quicraft cert node "n$machine" --host "10.0.0.$machine"; done
}

install_etcd() {
  on "$1" 'sudo systemctl mask --runtime etcd
    sudo dpkg -i /opt/etcd-server_*.deb
    sudo systemctl unmask --runtime etcd'
  upload "$1" certs/ca.crt "certs/n$1".{crt,key}
  on "$1" "sudo install -D -m 640 -t /etc/etcd ca.crt n$1.crt n$1.key
    sudo chown ${key_owners[$1]} /etc/etcd/*"
  write_file "$1" /etc/default/etcd "${layouts[$1]}
ETCD_INITIAL_CLUSTER=n1=https://10.0.0.1:2380,n2=https://10.0.0.2:2380,n3=https://10.0.0.3:2380
ETCD_LISTEN_PEER_URLS=https://0.0.0.0:2380
ETCD_INITIAL_ADVERTISE_PEER_URLS=https://10.0.0.$1:2380
ETCD_LISTEN_CLIENT_URLS=http://0.0.0.0:2379
ETCD_ADVERTISE_CLIENT_URLS=http://10.0.0.$1:2379
ETCD_PEER_TRUSTED_CA_FILE=/etc/etcd/ca.crt
ETCD_PEER_CERT_FILE=/etc/etcd/n$1.crt
ETCD_PEER_KEY_FILE=/etc/etcd/n$1.key"
}

etcdctl_on() { on "$1" "etcdctl --dial-timeout 60s --command-timeout 60s ${*:2}"; }
list_members() { etcdctl_on 1 member list | sort; }
serves() { eventually prints 1 etcdctl_on "$1" get key --print-value-only; }
is_healthy() { eventually client status --check --endpoints http://10.0.0.1:2379; }

supervise() {
  override "$1" etcd "$(manual 'QUICRAFT_ETCD_BINARY=/usr/bin/etcd')"
  on "$1" "$(manual 'sudo systemctl restart etcd')"
  serves "$1"
}

leave_etcd_service() {
  override "$1" quicraft "$(manual 'ETCD_DATA_DIR=/var/lib/quicraft/')"
  on "$1" "$(manual 'systemctl disable --now etcd')"
  is_healthy
}

purge_etcd() {
  on "$1" "$(manual 'apt purge etcd-server')"
  on "$1" '! id etcd && ! systemctl cat etcd && test ! -e /var/lib/etcd'
  prints active property "$1" ActiveState
}

check "the machines boot" boot 1 2 3
check "the certificates are issued" issue_certificates
for machine in 1 2 3; do
  check "n$machine installs etcd" install_etcd $machine
  check "n$machine installs Quicraft" install_package $machine
done
rm -r certs
for machine in 1 2 3; do
  check "n$machine starts etcd" on $machine 'sudo systemctl enable --now --no-block etcd'
done
check "a client writes to etcd" eventually etcdctl_on 1 put key 1

for machine in 1 2 3; do
  check "n$machine passes the check" eventually on $machine "$(manual 'systemd-run --pipe')"
done
members=$(eventually list_members)
for machine in 1 2 3; do check "n$machine runs the supervisor" supervise $machine; done
check "Quicraft takes over" is_healthy
check "a client writes to Quicraft" eventually etcdctl_on 1 put later 2

for machine in 1 2 3; do
  check "n$machine moves to Quicraft's service" leave_etcd_service $machine
  check "n$machine purges etcd" purge_etcd $machine
done
for machine in 1 2 3; do
  check "n$machine reboots" power_cycle $machine
  check "n$machine serves etcd's data" serves $machine
done
check "the cluster is healthy" is_healthy
check "the later write is preserved" eventually prints 2 etcdctl_on 3 get later --print-value-only
check "the members are unchanged" eventually prints "$members" list_members
