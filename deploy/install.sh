#!/bin/sh
# Installs mintmark for the current user, from the address of a folder with a release:
#
#     sh install.sh BASE-URL KEY
#
# KEY is the public key of Mintmark's maintainers: a text that begins with RW, or a file that contains it. Take it from where
# you trust it, such as the repository of the sources, and never from BASE-URL. Without the key nothing is installed.
# The program goes to ~/.local/bin, or to the folder that $MINTMARK_BIN names.
#
# It needs curl or wget, and minisign or OpenSSL 3 to check the signature.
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
    stop 'there is neither curl nor wget: install one of them'
  fi || stop "cannot get $base/$1: check the address, then try again"
}

# Ends with a code other than 0 if SHA256SUMS is not what the owner of the key signed. A signature of minisign is one by
# Ed25519 over the BLAKE2 hash of a file, so OpenSSL can check it, too.
signature_is_right() {
  if has minisign; then
    minisign -V -q -P "$key" -m SHA256SUMS
    return
  fi
  # Both begin with a kind and a number of the key: 10 bytes.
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
  'Give it as the second argument: a text that begins with RW, or a file with it.' \
  "Take it from the repository of Mintmark's sources, not from $base"

case $(uname -s)-$(uname -m) in
  Linux-x86_64) architecture=x86_64 ;;
  Linux-aarch64 | Linux-arm64) architecture=aarch64 ;;
  Darwin-*) stop 'this script installs the program for Linux.' 'For the client on macOS, see docs/guides/client.md in the sources' ;;
  *) stop "there is no program for $(uname -s) on $(uname -m): build it from the sources" ;;
esac
has minisign || openssl_can_check ||
  stop 'nothing here can check the signature: install minisign, or OpenSSL 3 or later'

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
signature_is_right || stop "the signature of $base/SHA256SUMS is not by this key. Nothing was installed." \
  'Compare the key with the one in the repository. If it is the right one, somebody changed the release: tell the maintainers'
archive=mintmark-$architecture.tar.gz
grep " $archive\$" SHA256SUMS >expected || stop "this release has no $archive"
fetch "$archive"
sha256sum -c expected >/dev/null 2>&1 ||
  stop "$base/$archive is incomplete or was changed. Nothing was installed: try again"
tar -xzf "$archive"

# Each is replaced atomically, even while it runs. Releases before 0.4 have no PKCS#11 helper.
for program in mintmark-pkcs11 mintmark; do
  [ -e "$program" ] || continue
  cp "$program" "$bin/.$program.new"
  chmod 755 "$bin/.$program.new"
  mv "$bin/.$program.new" "$bin/$program"
done
"$bin/mintmark" version
found=$(command -v mintmark) || found=
next=$bin/mintmark
# shellcheck disable=SC3013 # dash, bash and busybox all have -ef, which sees through symbolic links.
if [ -z "$found" ]; then
  echo
  echo "Your shell does not find it yet:  export PATH=\"$bin:\$PATH\""
elif [ "$found" -ef "$bin/mintmark" ]; then
  next=mintmark
else
  printf '\n%s\n' "warning: $found comes first on PATH, so \`mintmark\` does not run the version that was just installed." >&2
  echo "Remove it, or run:  export PATH=\"$bin:\$PATH\"" >&2
fi
echo
echo "Try it:  $next dev"
