#!/bin/sh
# Installs mintmark for the current user, from the URL of a release directory:
#
#     sh install.sh BASE-URL KEY
#
# KEY is the public key of Mintmark's maintainers: a string that starts with RW, or a file that contains it. Obtain it from a
# trusted source, such as the source repository, and never from BASE-URL. Nothing is installed without the key.
# The binary is installed in ~/.local/bin, or in $MINTMARK_BIN if that is set.
#
# Requires curl or wget, and minisign or OpenSSL 3 to verify the signature.
set -eu
# With CDPATH, `cd` prints its target and may choose another directory.
unset CDPATH
# Services run the binary as other users, who must be able to execute it but not to replace it.
umask 022

stop() {
  printf 'install.sh: ' >&2
  printf '%s\n' "$@" >&2
  exit 1
}
has() { command -v "$1" >/dev/null 2>&1; }
openssl_can_check() {
  has openssl && openssl pkeyutl -help 2>&1 | grep -q rawin && openssl dgst -blake2b512 /dev/null >/dev/null 2>&1
}

# cloud-init and systemd units start scripts without HOME.
home_directory() {
  uid=$(id -u)
  { getent passwd "$uid" || cat /etc/passwd; } 2>/dev/null |
    sed -n "s/^[^:]*:[^:]*:$uid:[^:]*:[^:]*:\([^:]*\):.*/\1/p" | head -n 1
}

fetch() {
  if has curl; then
    curl -fsSL -o "$1" "$base/$1"
  elif has wget; then
    wget -q -O "$1" "$base/$1"
  else
    stop 'neither curl nor wget was found: install one of them'
  fi || stop "cannot get $base/$1: check the address, then try again"
}

# Fails unless SHA256SUMS has a valid signature from the key. A minisign signature is an Ed25519 signature over the file's
# BLAKE2 hash, so OpenSSL can also verify it.
signature_is_right() {
  if has minisign; then
    minisign -V -q -P "$key" -m SHA256SUMS
    return
  fi
  # Both start with a 10-byte header: the algorithm and the key ID.
  printf '%s\n' "$key" | openssl base64 -d -A >key
  sed -n 2p SHA256SUMS.minisig | openssl base64 -d -A >signature
  [ "$(head -c 2 signature)" = ED ] && [ "$(wc -c <signature)" = 74 ] || return 1
  { printf '\060\052\060\005\006\003\053\145\160\003\041\000' && tail -c 32 key; } >key.der
  tail -c 64 signature >signature.raw
  openssl dgst -blake2b512 -binary -out hash SHA256SUMS
  openssl pkeyutl -verify -pubin -keyform DER -inkey key.der -rawin -in hash -sigfile signature.raw >/dev/null 2>&1
}

base=${1-} key=${2-${MINTMARK_KEY-}}
base=${base%/}
[ -n "$base" ] || stop 'usage: sh install.sh BASE-URL KEY'
[ ! -f "$key" ] || key=$(cat "$key")
key=$(printf '%s' "$key" | tr -d '\r' | sed -n 's/.*\(RW[A-Za-z0-9+/]\{54\}\).*/\1/p')
[ -n "$key" ] || stop 'the public key of the maintainers is missing, so the signature cannot be checked.' \
  'Pass it as the second argument: a string that starts with RW, or a file that contains it.' \
  "Obtain it from Mintmark's source repository, not from $base"

case $(uname -s)-$(uname -m) in
  Linux-x86_64) architecture=x86_64 ;;
  Linux-aarch64 | Linux-arm64) architecture=aarch64 ;;
  Darwin-*) stop 'this script supports only Linux.' 'For the client on macOS, see docs/guides/client.md in the source repository' ;;
  *) stop "no binary is available for $(uname -s) on $(uname -m): build it from source" ;;
esac
has minisign || openssl_can_check ||
  stop 'no tool was found to verify the signature: install minisign, or OpenSSL 3 or later'

bin=${MINTMARK_BIN-}
if [ -z "$bin" ]; then
  home=${HOME:-$(home_directory)}
  [ -n "$home" ] || stop 'HOME is not set and this user has no home directory: set MINTMARK_BIN to the directory to install into'
  bin=$home/.local/bin
fi
{ mkdir -p -- "$bin" && [ -w "$bin" ]; } || stop "cannot write to $bin: set MINTMARK_BIN to a writable directory"
bin=$(cd -- "$bin" && pwd)
work=$(mktemp -d)
cd -- "$work"
work=$PWD
trap 'rm -rf "$work"' EXIT

fetch SHA256SUMS
fetch SHA256SUMS.minisig
signature_is_right || stop "the signature of $base/SHA256SUMS was not made with this key. Nothing was installed." \
  'Compare the key with the one in the repository. If they match, the release has been tampered with: notify the maintainers'
archive=mintmark-$architecture.tar.gz
grep " $archive\$" SHA256SUMS >expected || stop "this release has no $archive"
fetch "$archive"
sha256sum -c expected >/dev/null 2>&1 ||
  stop "$base/$archive is incomplete or was changed. Nothing was installed: try again"
tar -xzf "$archive"

# Each binary is replaced atomically, even while it runs. Releases before 0.4 have no PKCS#11 helper.
for program in mintmark-pkcs11 mintmark; do
  [ -e "$program" ] || continue
  cp "$program" "$bin/.$program.new"
  chmod 755 "$bin/.$program.new"
  mv "$bin/.$program.new" "$bin/$program"
done
"$bin/mintmark" version
found=$(command -v mintmark) || found=
next=$bin/mintmark
# shellcheck disable=SC3013 # dash, bash and busybox all have -ef, which follows symbolic links.
if [ -z "$found" ]; then
  echo
  echo "It is not on your PATH yet:  export PATH=\"$bin:\$PATH\""
elif [ "$found" -ef "$bin/mintmark" ]; then
  next=mintmark
else
  printf '\n%s\n' "warning: $found comes first on PATH, so \`mintmark\` does not run the version that was just installed." >&2
  echo "Remove it, or run:  export PATH=\"$bin:\$PATH\"" >&2
fi
echo
echo "Try it:  $next dev"
