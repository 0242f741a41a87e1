# Two nodes with join tokens: backups to NFS, a CA rotation, and both kinds of restore.

join_second_node() {
  local command
  command=$(eventually on 1 "$(manual 'sudo -u quicraft quicraft token node')")
  on 2 "$(manual '/dev/stdin /etc/quicraft/token')" <<<"$command"
  first_start 2 "$(token_defaults | grep -v NODE_FLAGS; manual '--token-file /etc/quicraft/token')"
  eventually prints 1 admin get key --local --endpoints 10.0.0.2:7001
}

as_service_user() { sed 's/^quicraft /sudo -u quicraft &/'; }

rotate_ca() {
  eventually on 1 "$(manual 'quicraft ca add' | as_service_user)"
  eventually on 1 "$(manual 'quicraft ca use --now' | as_service_user)"
  eventually on 1 "$(manual 'quicraft cert renew' | as_service_user)"
  eventually on 1 "$(manual 'quicraft ca drop --now' | as_service_user)"
}

save_ca() {
  on 1 "sudo mkdir -m 700 /mnt/safe; $(manual 'sudo cp /var/lib/quicraft/certs/ca.')"
  on 1 'sudo rm /var/lib/quicraft/certs/ca.key'
}

enroll_workstation() {
  bash -ec "$(admin token client operator --role admin | grep -o 'quicraft login.*')"
}

restore_first_node() {
  on 1 "$(manual 'sudo install -o quicraft -m 600 -D')"
  first_start 1 "$(token_defaults | grep -v NODE_FLAGS; manual '--restore /var/backups/quicraft')"
  on 1 "$(manual 'sudo rm -r /var/lib/quicraft/ca')"
}

check "the machines boot" boot 1 2 $NFS_SERVER
check "the NFS server starts" start_nfs_server
# The package alone would now choose different user IDs on the two machines.
on 2 'sudo useradd --system other'
for machine in 1 2; do
  check "n$machine creates the user" create_user $machine
  check "n$machine installs the package" install_package $machine
done
check "the first node starts" first_start 1 "$(token_defaults)"
check "a client writes" eventually admin put key 1
check "the second node joins" join_second_node
check "the journal contains no join token" \
  on 1 'sudo journalctl --unit quicraft >journal; ! grep qcj_ journal'
for machine in 1 2; do check "n$machine mounts the share" mount_share $machine; done
check "backups are enabled without a restart" eventually admin backup enable /var/backups/quicraft

check "the CA is rotated" rotate_ca
check "the CA files are saved" save_ca
check "a client enrolls" enroll_workstation
check "a backup is taken" eventually admin backup now

check "a backup is saved" eventually client snapshot save cluster.snap
check "backups are disabled" eventually client backup disable
check "a client overwrites the key" eventually client put key 2
check "the existing nodes are restored" restore_nodes /var/lib/quicraft/node.toml 1 2
check "the key has its earlier value" eventually prints 1 client get key

for machine in 1 2; do
  on $machine 'sudo systemctl stop quicraft; sudo find /var/lib/quicraft -mindepth 1 -delete'
done
check "an empty machine is restored" restore_first_node
check "the second machine joins again" join_second_node
check "the client reads with its earlier certificate" eventually prints 1 client get key
