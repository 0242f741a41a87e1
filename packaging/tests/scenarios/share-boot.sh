# A machine boots while its backup server is down.

boots_without_share() {
  filter_nfs drop
  power_cycle 1
  eventually prints 1 client get key
  prints activating on 1 'systemctl show --value --property ActiveState var-backups-quicraft.mount'
  silent on 1 'ls -A /var/backups/quicraft'
}

check "the machines boot" boot 1 $NFS_SERVER
check "the NFS server starts" start_nfs_server
check "the user is created" create_user 1
check "the package is installed" install_package 1
check "the share is mounted" mount_share 1
check "the node starts" start_node_with_backups /var/backups/quicraft
on 1 'echo QUICRAFT_BACKUP_TARGET=/var/backups/quicraft | sudo tee -a /etc/default/quicraft >/dev/null'

check "the node serves while the mount is pending" boots_without_share
pid=$(property 1 MainPID)
filter_nfs accept
check "backups resume when the server returns" backups_succeed
check "the node was not restarted for that" prints "$pid" property 1 MainPID

# Unlike the manual's entry, this one delays remote-fs.target, as an entry without options does.
write_file 1 /etc/fstab \
  "10.0.0.$NFS_SERVER:/srv/backups /var/backups/quicraft nfs retry=999,x-systemd.mount-timeout=0"
check "the node does not wait for a mount that the boot requires" boots_without_share
