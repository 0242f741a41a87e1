# An NFS server for backups, at the address that the manual uses.

NFS_SERVER=9

create_user() { on "$1" "$(manual 'useradd --system')"; }

start_nfs_server() {
  create_user $NFS_SERVER
  write_file $NFS_SERVER /etc/exports '/srv/backups 10.0.0.0/24(rw,no_subtree_check)'
  write_file $NFS_SERVER /etc/nfs.conf $'[nfsd]\ngrace-time=10'
  on $NFS_SERVER 'sudo install -d -o quicraft /srv/backups; sudo systemctl start nfs-server'
}

mount_share() { on "$1" "$(manual 'tee -a /etc/fstab')"; }

# filter_nfs RULE: applies an nftables rule to the requests that the server receives.
filter_nfs() {
  on $NFS_SERVER 'sudo nft --file -' <<END
flush ruleset
add table ip outage
add chain ip outage input { type filter hook input priority 0; }
add rule ip outage input tcp dport 2049 $1
END
}

# start_node_with_backups TARGET: bootstraps a cluster on the first machine, and copies its admin
# certificate to the workstation.
start_node_with_backups() {
  first_start 1 "$(token_defaults)"
  on 1 'sudo tar -c -C /var/lib/quicraft certs' | tar -x --no-same-owner
  eventually client put key 1
  eventually client backup enable "$1"
}

backups_succeed() {
  client put backup-test "$SECONDS"
  eventually client backup now
}
