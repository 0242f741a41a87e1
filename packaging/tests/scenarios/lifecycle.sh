# One node from its installation to its purge, with crashes and with resources that appear late.

serves() { eventually prints 1 client get key; }
is_retried() { [ "$(property 1 NRestarts)" -ge 2 ]; }
reports_status() { property 1 StatusText | grep '^leader of 1, term '; }
restart_in_background() {
  on 1 'sudo systemctl stop quicraft; sudo systemctl start --no-block quicraft'
}

upgrade() {
  dpkg-deb --raw-extract "$deb" next
  sed -i 's/^Version: .*/Version: 99/' next/DEBIAN/control
  echo "# new in version 99" >>next/etc/quicraft/node.toml
  dpkg-deb --root-owner-group -Znone --build next next.deb
  upload 1 next.deb
  on 1 'sudo dpkg --force-confold -i next.deb'
}

check "the machine boots" boot 1
check "the package is installed" install_package 1
check "the service is not enabled" prints disabled property 1 UnitFileState
check "the service is not started" prints inactive property 1 ActiveState
check "the service fails to start with the sample configuration" \
  fails_with failed on 1 'sudo systemctl start quicraft'
check "systemd does not retry that start" prints failed property 1 ActiveState

override 1 quicraft $'[Service]\nMemoryMax=700M'
check "the files are generated" prepare_files 1
check "the service starts" deploy_with_files 1
check "a client writes" eventually client put key 1
check "the node reports its status to systemd" eventually reports_status
check "the machine uses cgroup v2" prints cgroup2fs on 1 'stat -f -c %T /sys/fs/cgroup'
check "the node detects the service's memory limit" eventually has_logged 1 700MiB
pid=$(property 1 MainPID)
check "a reload succeeds" on 1 'sudo systemctl reload quicraft'
check "the reload does not restart the node" prints "$pid" property 1 MainPID
on 1 'sudo systemctl kill --signal KILL quicraft'
check "a killed node restarts with its data" serves
on 1 'sudo systemctl kill --signal STOP quicraft'
check "a hung node restarts with its data" serves

# Dependencies that become available late during boot
on 1 'sudo mv /etc/quicraft/certs /etc/quicraft/later'
restart_in_background
check "a node without certificates is restarted" eventually is_retried
on 1 'sudo mv /etc/quicraft/later /etc/quicraft/certs'
check "the node runs once the certificates exist" serves

on 1 'sudo systemctl stop quicraft; sudo date --set 2000-01-01 >/dev/null'
restart_in_background
check "a node whose clock is not set is restarted" eventually is_retried
check "the node logs that its certificate is not valid yet" has_logged 1 'is not valid until'
on 1 "sudo date --set @$EPOCHSECONDS >/dev/null"
check "the node runs once the clock is set" serves

on 1 'sudo systemctl stop quicraft; sudo mkdir /srv/quicraft
  sudo sed -i s,/var/lib/,/srv/, /etc/quicraft/node.toml'
restart_in_background
check "a node whose data disk is not mounted is restarted" eventually is_retried
write_file 1 /etc/fstab '/var/lib/quicraft /srv/quicraft none bind,noauto'
override 1 quicraft "$(manual 'RequiresMountsFor=/srv')"
restart_in_background
check "the node serves data on another disk" serves

on 1 'sudo systemctl stop quicraft; sudo mkdir /usr/local/quicraft
  sudo mount --bind /srv/quicraft /usr/local/quicraft
  sudo sed -i s,/srv/,/usr/local/, /etc/quicraft/node.toml'
restart_in_background
check "a node with data in a protected directory asks for ReadWritePaths" \
  eventually has_logged 1 ReadWritePaths
override 1 quicraft $'[Service]\nReadWritePaths=/usr/local/quicraft'
restart_in_background
check "the node serves with ReadWritePaths" serves

# Upgrade, removal and purge. With earlier packages, root created the certificate directory.
on 1 'sudo chown root:root /etc/quicraft/certs'
pid=$(property 1 MainPID)
check "an upgrade succeeds" upgrade
check "the upgrade does not restart the node" prints "$pid" property 1 MainPID
check "the upgrade keeps the edited configuration" on 1 'grep /usr/local/ /etc/quicraft/node.toml'
check "the new sample is installed next to it" on 1 'test -e /etc/quicraft/node.toml.dpkg-dist'
check "the upgrade keeps the owner of the certificate directory" \
  prints root on 1 'stat -c %U /etc/quicraft/certs'
check "the node restarts after the upgrade" on 1 "$(manual 'sudo systemctl restart quicraft')"
check "the restart keeps the data" serves
check "removal succeeds" on 1 'sudo dpkg --remove quicraft'
check "removal stops the node" on 1 '! pgrep --exact quicraft'
check "a purge succeeds" on 1 'sudo dpkg --purge quicraft'
check "the purge keeps the data and the key" \
  on 1 'sudo ls /var/lib/quicraft/data/wal /etc/quicraft/certs/n1.key'
check "the purge deletes the configuration" on 1 'test ! -e /etc/quicraft/node.toml'
