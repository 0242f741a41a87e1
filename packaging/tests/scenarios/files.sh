# Three nodes with configuration files: a CA rotation, a lost disk, a restore, and expired
# certificates.

is_healthy() { eventually client status --check; }

enroll() { bash -ec "$(client token client app | grep -o 'quicraft login.*') --certs app"; }

rotate_ca() {
  eventually bash -ec "$(manual 'quicraft ca add')"
  eventually bash -ec "$(manual 'quicraft ca use --now')"
  eventually bash -ec "$(manual 'quicraft cert renew')"
  eventually bash -ec "$(manual 'quicraft ca drop --now')"
}

# restart_after DAYS: restarts all nodes, with their clocks that far ahead of the workstation's.
restart_after() {
  local machine
  for machine in 1 2 3; do on $machine 'sudo systemctl stop quicraft'; done
  for machine in 1 2 3; do on $machine "sudo date --set @$((EPOCHSECONDS + $1 * 86400))"; done
  for machine in 1 2 3; do on $machine 'sudo systemctl start quicraft'; done
}

check "the machines boot" boot 1 2 3
check "the files are generated" prepare_files 3
for machine in 1 2 3; do
  check "n$machine installs the package" install_package $machine
  check "n$machine starts" deploy_with_files $machine
done
check "the cluster is healthy" is_healthy
check "a client writes" eventually client put key 1
check "a node shows the status" eventually on 2 "$(manual 'sudo -u quicraft quicraft status')"
check "a client enrolls with a join token" enroll

cp -a certs old-certs
on 1 'sudo chmod 640 /etc/quicraft/certs/n1.crt'
check "the CA is rotated" rotate_ca
check "the old certificates no longer work" fails_with certificate quicraft get key --certs old-certs
check "a replaced file keeps its group access" prints 640 on 1 'stat -c %a /etc/quicraft/certs/n1.crt'

on 3 'sudo systemctl stop quicraft; sudo rm -r /var/lib/quicraft/data'
check "a node rejoins without its data" first_start 3 NODE_FLAGS=--rejoin
check "the cluster is healthy again" is_healthy

check "a backup is saved" client snapshot save cluster.snap
check "a client overwrites the key" eventually client put key 2
check "the backup is restored" restore_nodes /etc/quicraft/node.toml 1 2 3
check "the restored cluster is healthy" is_healthy
check "the key has its earlier value" eventually prints 1 client get key

# Since the rotation, the nodes have certificates that last three months.
check "the nodes start after their certificates have expired" restart_after 400
check "the nodes have renewed them" eventually on 2 'sudo -u quicraft quicraft status --check'

on 1 'sudo systemctl stop quicraft'
check "the keys of a stopped node are salvaged" \
  on 1 "$(manual 'sudo -u quicraft quicraft log salvage'); grep key left.json"
