# Machines that systemd runs, for a script that has read podman.sh: each is a copy of this machine, in memory. This machine
# stays as it is. SYSTEMD_PACKAGE can name a Debian package of systemd that replaces this machine's version in the copy.
machines=()

# Starts a machine of this name, and waits until it is up. Files in $folder/NAME are in its root folder. As on a real machine,
# mounts reach all services: systemd hands over credentials as mounts.
start_machine() {
  local memory=$folder/memory-$1 root=$folder/memory-$1/root
  mkdir "$memory"
  mount -t tmpfs overlay "$memory"
  mkdir "$root" "$memory"/{upper,work}
  # These mark folders as deleted. Others write to them while this runs, so they cannot be emptied one file after the other.
  mknod "$memory/upper/run" c 0 0
  mknod "$memory/upper/tmp" c 0 0
  mount -t overlay overlay -o "lowerdir=/,upperdir=$memory/upper,workdir=$memory/work" "$root"
  machines+=("$1")
  if [ -n "${SYSTEMD_PACKAGE-}" ]; then
    rm -r "$root"/lib/systemd/{system-generators,system/*.wants}
    dpkg-deb --fsys-tarfile "$SYSTEMD_PACKAGE" | tar -x --keep-directory-symlink -C "$root"
  fi
  rm -rf "$root"/etc/{credstore,mintmark} "$root"/var/lib/mintmark* "$root"/etc/systemd/system/*.wants
  # Otherwise, installing a package indexes all man pages.
  rm -f "$root/var/lib/man-db/auto-update"
  mkdir -m 755 "$root/run"
  mkdir -m 1777 "$root/tmp"
  [ ! -d "$folder/$1" ] || cp -r "$folder/$1/." "$root/"
  podman run -dt --name "$1" --hostname "$1" --network host --systemd=always --cap-add SYS_ADMIN,SYS_PTRACE \
    --security-opt seccomp=unconfined --rootfs "$root" \
    sh -c 'mount --make-rshared / && exec /lib/systemd/systemd --unit=multi-user.target'
  answers is_up "$1" || { podman exec "$1" ps axf; podman logs "$1"; return 1; }
}

# Ends all of them.
end_machines() {
  for name in "${machines[@]}"; do
    podman rm -f -t 2 "$name" >/dev/null 2>&1 || true
    umount "$folder/memory-$name/root" "$folder/memory-$name" || true
  done
  wait_for_cleanup
}

answers() { for _ in $(seq 60); do if "$@" >/dev/null 2>&1; then return; fi; sleep 1; done; "$@"; }
# Degraded: something else that is installed on this machine does not start in the copy.
is_up() { [[ $(podman exec "$1" systemctl is-system-running) =~ ^(running|degraded)$ ]]; }
