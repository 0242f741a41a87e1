# A node stops and starts whatever the state of its mounted backup share. The mounts are hard
# mounts, the default, so their requests never time out.

# Without cached attributes, an outage has its full effect immediately instead of after a minute.
mount_at() {
  on 1 "sudo mount --mkdir -t nfs -o actimeo=0,vers=$2 10.0.0.$NFS_SERVER:/srv/backups $1"
}

is_blocked() { on 1 "sudo ps -L -u quicraft -o wchan:32 | grep -E 'rpc_|nfs|folio_wait'"; }

# Writes a value, and waits until archiving it has blocked a thread.
block_archiver() {
  client put large "$(head -c 30000 /dev/urandom | base64 --wrap 0)"
  eventually is_blocked
}

restarts() {
  on 1 'sudo systemctl stop quicraft'
  prints success property 1 Result
  on 1 'sudo systemctl start quicraft'
  eventually prints 1 client get key
}

test_outages() {
  check "$1: a backup is taken" backups_succeed

  filter_nfs drop
  check "$1: a silent server blocks the archiver" block_archiver
  check "$1: the node restarts while the server is silent" restarts
  filter_nfs 'reject with tcp reset'
  check "$1: the node restarts while the server refuses connections" restarts
  filter_nfs accept
  check "$1: backups resume" backups_succeed

  # Only a write request is this large, so the connection stalls while a file is open.
  filter_nfs 'meta length gt 1400 counter drop'
  check "$1: the archiver writes" block_archiver
  check "$1: the server stalls during that write" \
    eventually on $NFS_SERVER "sudo nft list ruleset | grep 'packets [1-9]'"
  check "$1: the node restarts during that write" restarts
  filter_nfs accept
  check "$1: backups resume after that write" backups_succeed

  on $NFS_SERVER 'sudo exportfs -au; sudo exportfs -f'
  check "$1: the export is withdrawn" eventually on 1 "! ls $1"
  check "$1: the node restarts without the export" restarts
  on $NFS_SERVER 'sudo exportfs -a'
  check "$1: backups resume with the export" backups_succeed
  check "$1: the backups are intact" admin backup verify "$1"
}

check "the machines boot" boot 1 $NFS_SERVER
check "the NFS server starts" start_nfs_server
check "the user is created" create_user 1
check "the package is installed" install_package 1
check "the share is mounted with NFS 4" mount_at /var/backups/quicraft 4
check "the node starts" start_node_with_backups /var/backups/quicraft
test_outages /var/backups/quicraft

check "the share is mounted elsewhere with NFS 3" mount_at /backups 3
on 1 'sudo -u quicraft mkdir /backups/other'
check "the node restarts" restarts
check "backups move there" eventually client backup enable /backups/other
test_outages /backups/other
