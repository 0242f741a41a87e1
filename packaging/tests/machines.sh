# Emulated VMs on a private network. As in the manual, machine N is named nN and has the address
# 10.0.0.N. The scenario itself runs on the operator's workstation, 10.0.0.100.

# The QEMU process of each running machine.
machine_pids=()

create_network() {
  ip link set lo up
  ip link add lan address 52:54:00:00:01:00 type bridge
  ip address add 10.0.0.100/24 dev lan
  ip link set lan up
  cat >"$work/ssh_config" <<END
User admin
BatchMode yes
PubkeyAuthentication no
StrictHostKeyChecking no
UserKnownHostsFile /dev/null
LogLevel error
ControlMaster auto
ControlPath $work/ssh-%h
ControlPersist yes
END
}

# on N SCRIPT: runs a script as an ordinary user who may use sudo. Every command must succeed.
on() {
  timeout --verbose --foreground "$TIMEOUT_S" \
    ssh -F "$work/ssh_config" "10.0.0.$1" "set -eo pipefail; ${2:?the script is empty}"
}

# upload N FILE...: copies files to the user's home directory.
upload() {
  local file
  for file in "${@:2}"; do on "$1" "cat >${file##*/}" <"$file"; done
}

# write_file N PATH TEXT: creates or replaces a file as root.
write_file() { on "$1" "sudo install -D -m 644 /dev/stdin $2" <<<"$3"; }

power_on() {
  local disk=$work/n$1.qcow2
  if [ ! -e "$disk" ]; then
    qemu-img create -q -f qcow2 -F raw -b "$image/root" "$disk"
    ip tuntap add "tap$1" mode tap
    ip link set "tap$1" master lan up
  fi
  local kernel_flags=(
    root=/dev/vda rootwait rw console=ttyS0 quiet panic=-1
    "systemd.hostname=n$1" "systemd.setenv=ADDRESS=10.0.0.$1"
    # The kernel's timer checks fail on a busy host.
    no_timer_check tsc=reliable
    # These only save time. With fixed addresses, QEMU reuses the code that it has translated.
    norandmaps mitigations=off cryptomgr.notests init_on_alloc=0
  )
  # Without a higher priority, a busy host delays heartbeats beyond the default election timeout.
  nice -n -5 qemu-system-x86_64 -accel tcg -m 1536 -nodefaults -display none -no-reboot \
    -kernel "$image/kernel" -initrd "$image/initramfs" -append "${kernel_flags[*]}" \
    -serial "file:$logs/n$1.console" -drive "if=virtio,cache=unsafe,file=$disk" \
    -nic "tap,ifname=tap$1,script=no,downscript=no,model=virtio-net-pci,mac=52:54:00:00:00:0$1" \
    >"$logs/n$1.qemu" 2>&1 &
  machine_pids[$1]=$!
}

# boot N...: starts the machines, each with a fresh disk the first time.
boot() {
  local machine
  for machine; do power_on "$machine"; done
  for machine; do eventually on "$machine" true; done
}

# power_cycle N: cuts the power, and boots again. The scenario's own changes are flushed first.
power_cycle() {
  on "$1" 'sync --file-system /'
  ssh -F "$work/ssh_config" -O exit "10.0.0.$1"
  kill -KILL "${machine_pids[$1]}"
  wait "${machine_pids[$1]}" || true
  boot "$1"
}

save_journals() {
  local machine
  for machine in "${!machine_pids[@]}"; do
    TIMEOUT_S=60 on "$machine" 'sudo journalctl; systemctl list-jobs; sudo ps -eLo pid,s,wchan:32,comm' \
      >"$logs/n$machine.journal" 2>&1 </dev/null || true
  done
}
