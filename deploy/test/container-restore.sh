# shellcheck shell=bash disable=SC2154,SC2317 # the caller sets folder and binary, and retry calls functions
# Backs up a server in a container and restores it, with the commands of the manual. For a script that has read images.sh.
(
  docs=$PWD/docs
  mkdir "$folder/restore"
  sed 's/ca1:/127.0.0.1:/' deploy/compose/ca1.toml >"$folder/restore/ca1.toml"
  cd "$folder/restore" || exit
  commands() { sed -n '/^## In a container/,/^## /s/^    //p' "$docs/$1.md" | sed "s/--pin PIN/--pin ${pin:-}/; s/podman run/& --network host/"; }
  retry() { for _ in $(seq 60); do if "$@" >/dev/null 2>&1; then return; fi; sleep 1; done; "$@"; }
  start() {
    podman run -d --name ca1 --network host --read-only -v ./ca1.toml:/etc/mintmark/ca1.toml:ro -v "$1:/var/lib/mintmark" \
      localhost/mintmark server run --config /etc/mintmark/ca1.toml
    retry podman exec ca1 mintmark x509 mint --spiffe-id spiffe://example.org/probe
  }
  has_backup() { podman logs ca1 2>&1 | grep 'backup made'; }
  join_pin() { podman exec ca1 mintmark cluster status | awk '/^join pin/ {print $3}'; }

  printf '[backup]\ndir = "/var/lib/mintmark/backups"\nrecipients = ["%s"]\n' "$("$binary" backup keygen backup-key.txt -o name)" >>ca1.toml
  start lost
  retry has_backup
  pin=$(join_pin)
  eval "$(commands guides/backup)"
  cp backups/*.age cluster.age
  podman rm -f -t 1 ca1
  eval "$(commands runbooks/restore)"
  start restored
  [ "$(join_pin)" = "$pin" ]
  podman rm -f -t 1 ca1
)
