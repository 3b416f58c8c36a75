# Builds the images for a script that has read podman.sh, from the $binary that it was given and the mintmark-pkcs11 next to it.
export BUILDAH_ISOLATION=chroot

# No image is pulled. In the place of busybox and of the toolchain are two with the busybox of this machine, and the second
# has a `cargo` that hands out $binary. A binary that is not static brings its libraries.
base=$folder/base
mkdir -p "$base/bin"
cp "$(command -v busybox)" "$base/bin/busybox"
install -D /etc/ssl/certs/ca-certificates.crt "$base/etc/ssl/certs/ca-certificates.crt"
for name in sh cat cp chown grep mkdir mv sed sleep; do ln -s busybox "$base/bin/$name"; done
for library in $(ldd "$binary" | grep -o '/lib[^ ]*'); do install -D "$library" "$base$library"; done
tar -C "$base" -c . | podman import -q - docker.io/library/busybox:1.36
strip -o "$base/mintmark" "$binary"
strip -o "$base/mintmark-pkcs11" "$(dirname "$binary")/mintmark-pkcs11"
cat >"$base/bin/cargo" <<'END'
#!/bin/sh
mkdir -p target/dist /out/program
cp /mintmark /mintmark-pkcs11 target/dist/
for libraries in /lib*; do [ ! -e "$libraries" ] || cp -r "$libraries" /out/program/; done
END
chmod +x "$base/bin/cargo"
tar -C "$base" -c . | podman import -q - docker.io/library/rust:1.95-bookworm

# The vfs driver copies the whole file system for each layer.
build_image() { podman build -q --layers=false --pull=never --network host "$@"; }
build_image -f deploy/container/Containerfile -t localhost/mintmark .
build_image -f deploy/container/Containerfile -t localhost/mintmark-setup --target setup .

# Builds localhost/mintmark-hsm from the given image, as the guide describes. This machine's SoftHSM is the vendor's client.
build_hsm_image() {
  local client=$folder/hsm-client module=/usr/lib/softhsm/libsofthsm2.so library
  for library in "$module" $(ldd "$module" | grep -o '/lib[^ ]*'); do install -D "$library" "$client$library"; done
  tar -C "$base" --exclude './mintmark*' -c . | tar -C "$client" -x
  tar -C "$client" -c . | podman import -q - localhost/hsm-client
  sed -n "s|--from=localhost/mintmark|--from=$1|; /^FROM /,/^ENTRYPOINT /p" docs/guides/key-services.md >"$folder/Containerfile"
  build_image -f "$folder/Containerfile" -t localhost/mintmark-hsm "$client"
}
