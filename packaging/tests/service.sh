# Installs, configures and inspects the service. The first argument is the machine.

install_package() {
  upload "$1" "$deb"
  on "$1" "$(manual 'apt install ./quicraft_' | sed 's/VERSION/*/')"
}

# override N UNIT TEXT: does what `systemctl edit` does, which needs a terminal.
override() {
  write_file "$1" "/etc/systemd/system/$2.service.d/override.conf" "$3"
  on "$1" 'sudo systemctl daemon-reload'
}

property() { on "$1" "systemctl show quicraft --value --property $2"; }
has_logged() { on "$1" "sudo journalctl --unit quicraft | grep -F '$2'"; }

# first_start N TEXT: starts the service with this /etc/default/quicraft, then removes its flags.
first_start() {
  write_file "$1" /etc/default/quicraft "$2"
  on "$1" "$(manual 'sudo systemctl enable --now quicraft')"
  on "$1" 'sudo sed -i /^NODE_FLAGS/d /etc/default/quicraft'
}

# The /etc/default/quicraft of the first machine in a cluster with join tokens.
token_defaults() { manual 'QUICRAFT_CONFIG=/var/lib/quicraft/node.toml'; }

# Runs a client command on the first machine of a cluster with join tokens.
admin() { on 1 "sudo -u quicraft quicraft $* --timeout 60s"; }

# prepare_files COUNT: generates the files of that many nodes on the workstation.
prepare_files() {
  bash -ec "$(manual 'cluster/n*/node.toml' | sed -E "s/ n[$(($1 + 1))-9]=[0-9.]+//g")"
}

deploy_with_files() {
  tar --create --directory cluster "n$1" | on "$1" 'tar --extract'
  on "$1" "cd n$1; $(manual 'sudo install -m 644 -t /etc/quicraft node.toml')"
  on "$1" "rm -r n$1"
}

# restore_nodes CONFIG N...: restores the workstation's cluster.snap on existing nodes.
restore_nodes() {
  local machine script
  script=$(manual 'sudo -u quicraft env --chdir' | sed "s,/etc/quicraft/node.toml,$1,")
  for machine in "${@:2}"; do on "$machine" 'sudo systemctl stop quicraft'; done
  for machine in "${@:2}"; do
    upload "$machine" cluster.snap
    on "$machine" "$script"
  done
  for machine in "${@:2}"; do on "$machine" "$(manual 'sudo systemctl start quicraft')"; done
}

# Runs a client command on the workstation.
client() { quicraft "$@" --timeout 60s; }
