# Two nodes with join tokens: backups to NFS, a CA rotation, and a restore on the same machines.

join_second_node() {
  local flags
  flags=$(eventually on 1 "$(manual 'sudo -u quicraft quicraft token node')" | grep -o -- '--join.*')
  first_start 2 "$(token_defaults | sed "s|^NODE_FLAGS=.*|NODE_FLAGS=$flags|")"
  eventually prints 1 admin get key --local --endpoints 10.0.0.2:7001
}

rotate_ca() {
  eventually on 1 "sudo -u quicraft $(manual 'quicraft ca add')"
  eventually on 1 "sudo -u quicraft $(manual 'quicraft ca use --now')"
  eventually on 1 "sudo -u quicraft $(manual 'quicraft ca drop --now')"
}

save_ca() {
  on 1 "sudo mkdir -m 700 /mnt/safe; $(manual 'sudo cp /var/lib/quicraft/certs/ca.')"
  on 1 'sudo rm /var/lib/quicraft/certs/ca.key'
}

enroll_workstation() {
  bash -ec "$(admin token client app | grep -o 'quicraft login.*') --timeout 60s"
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

for machine in 1 2; do
  check "n$machine sets its data aside" on $machine "$(manual 'mv /var/lib/quicraft/data ')"
done
check "the first node is restored" restore_first_node
check "the second node joins again" join_second_node
check "the client reads with its earlier certificate" eventually prints 1 client get key

for machine in 1 2; do
  on $machine 'sudo systemctl stop quicraft; sudo find /var/lib/quicraft -mindepth 1 -delete'
done
check "an empty machine is restored" restore_first_node
check "the client reads from that machine" eventually prints 1 client get key
