# Both packages in a system without a running systemd, as when a machine image is built.

extract_image() {
  mkdir root
  debugfs -R 'rdump / root' "$image/root"
  mknod -m 666 root/dev/null c 1 3
  cp "$deb" root/quicraft.deb
}

inside() { chroot root env PATH=/usr/sbin:/usr/bin "$@"; }

owns_directories() {
  prints "quicraft:quicraft 700" inside stat -c '%U:%G %a' /var/lib/quicraft
  prints "quicraft:quicraft 755" inside stat -c '%U:%G %a' /etc/quicraft/certs
}

check "Debian is extracted" extract_image
check "the deb can be installed" inside dpkg -i /quicraft.deb
check "the deb does not install etcd" inside sh -c '! command -v etcd'
check "the service user owns its directories" owns_directories
check "systemd-analyze verify is silent" silent inside systemd-analyze verify quicraft.service
check "the service's exposure score is at most 1.5" \
  inside systemd-analyze security --offline=true --threshold=15 quicraft.service
check "whatis finds the manual pages" inside sh -c 'mandb -q && whatis quicraft-node'
check "the unedited sample configuration is rejected" \
  fails_with 'name = ""' inside quicraft node --config /etc/quicraft/node.toml
check "the deb can be purged" inside dpkg --purge quicraft
check "the purge leaves no empty directories" test ! -e root/etc/quicraft -a ! -e root/var/lib/quicraft

check "the rpm can be installed" rpm --root "$work/root" --nodeps -i "$rpm"
check "the service user owns the rpm's directories" owns_directories
check "the rpm can be removed" rpm --root "$work/root" -e quicraft
