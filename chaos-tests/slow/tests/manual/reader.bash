# Runs NAME.sh in an empty directory, inside the namespaces that ../manual.rs creates.
#     reader.bash NAME [ARGUMENT…]
# A script does what the manual's prose asks for, and takes the commands from its code blocks. It fails if a command fails, or if
# it leaves out a command of a section that it opened.
set -Eeuo pipefail
[ $$ = 1 ] || { echo 'run this through the slow test `manual`' >&2 && exit 1; }
trap 'echo "failed at ${BASH_SOURCE[*]##*/}, lines $LINENO ${BASH_LINENO[*]}" >&2' ERR
here=$(dirname "$0")
docs=$here/../../../../docs
pending=()
declare -A replacements=()

mkdir bin
ln -s "$TESTED_BINARY" bin/mintmark
export HOME=$PWD PATH=$PWD/bin:$PATH
echo 127.0.0.1 localhost {ca,ca1}.example.org >hosts
mount --bind hosts /etc/hosts

# code PAGE HEADING: prints a section's code, with continued lines joined. Headings are compared without apostrophes.
code() {
  awk -v wanted="$2" '
    /^ *```/ { fenced = !fenced; next }
    !fenced && /^#/ { gsub(/^#+ |\047/, ""); inside = $0 == wanted; next }
    inside && (fenced || sub(/^    /, "")) { if (sub(/\\$/, "")) printf "%s", $0; else print }' "$docs/$1.md"
}

# A line of shell code, as opposed to a line of a file or of sample output.
command_line='^((mintmark|kubectl (.* -- )?mintmark|ssh|sudo -u|export|openssl|umask|node) |[A-Z_]+=)'

check_finished() { [ ${#pending[@]} = 0 ] || { echo "not run: ${pending[*]}" >&2 && false; }; }

# section PAGE HEADING: opens a section, whose commands `step` and `start` then run in order.
section() {
  check_finished
  mapfile -t pending < <(code "$@" | sed -E 's/^ *(\$ )?//' | grep -E "$command_line")
  [ ${#pending[@]} != 0 ]
}

# replace EXAMPLE VALUE: substitutes a real value in all later commands.
replace() { replacements[$1]=$2; }

# Moves the next command to $line. System paths become paths under the working directory.
take() {
  local example
  line=$(sed -E "s# /(etc|run|srv|tls|tmp|var)\b# $PWD/\1#g; s#=/tmp/#=$PWD/tmp/#" <<<"${pending[0]}")
  pending=("${pending[@]:1}")
  for example in "${!replacements[@]}"; do line=${line//"$example"/"${replacements[$example]}"}; done
  echo "\$ $line $*"
}

# step [FLAG…]: runs the next command, and saves its output in `out`.
step() {
  take "$@"
  eval "$line $*" >out || { cat out && false; }
}

# Starts the next command in the background, with its output in `screen`.
start() {
  take
  rm -f screen
  eval "exec $line" >screen 2>&1 &
}

# follow PAGE HEADING: runs all commands of a section.
follow() {
  section "$@"
  while [ ${#pending[@]} != 0 ]; do step; done
}

# printed PATTERN: checks the output of the last step.
printed() { grep -q -- "$1" out || { cat out && false; }; }

# eventually SHELL-CODE: repeats the code until it succeeds.
eventually() {
  local deadline=$((SECONDS + 90))
  until eval "$1" >attempt 2>&1; do
    [ $SECONDS -lt $deadline ] || { tail -n 30 attempt screen; return 1; }
    sleep 0.3
  done
}

# stub NAME SHELL-CODE: stands in for another program.
stub() { printf '#!/bin/sh\n%s\n' "$2" >"bin/$1" && chmod +x "bin/$1"; }

# query FILTER ARGUMENT…: prints part of a command's JSON output.
query() { mintmark "${@:2}" -o json | jq -er "$1"; }

pin() { query .trust_domain_key_pin cluster status; }
log_key() { mintmark audit verify | grep -oE '[^ ]+/audit/[^ ]+\+[^ ]+' | sed -n 1p; }
active_authority() { query '.[] | select(.kind == "x509" and .state == "active").id' authority list; }
await_dev() { eventually 'grep "Press Ctrl-C" screen'; }

# dev [TRUST-DOMAIN]: starts a development cluster, and selects it.
dev() {
  local domain=${1-example.org}
  export MINTMARK_DIR=$PWD/$domain
  rm -f screen
  mintmark dev --dir "$MINTMARK_DIR" --trust-domain "$domain" >screen 2>&1 &
  await_dev
}

# register PATH [TRUST-DOMAIN]: gives this user an identity in the development cluster.
register() {
  local id=spiffe://${2-example.org}
  mintmark entry create --parent-id "$id/node/dev" --spiffe-id "$id/$1" --selector unix:uid:0 >out
  eventually "mintmark x509 fetch | grep $id/$1"
}

# restart_server: starts or restarts the server that `init --only-write` set up in $MINTMARK_DIR.
restart_server() {
  [ -z "${server-}" ] || { kill "$server" && wait "$server"; }
  mintmark server run --config "$MINTMARK_DIR/server.toml" >screen 2>&1 &
  server=$!
  eventually 'mintmark cluster status | grep "voter, issuing"'
}

# These would reach outside the namespaces.
stub xdg-open :
for program in kubectl ssh sudo systemctl; do stub $program 'exit 1'; done
# shellcheck source=/dev/null
. "$here/$1.sh" "${@:2}"
check_finished
