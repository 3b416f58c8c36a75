# Archives the audit log to a directory, releases events, and recovers from the loss of the archive.
export MINTMARK_DIR=$PWD/etc/mintmark
archive=file://$PWD/archive
mintmark init --only-write --dir "$MINTMARK_DIR" --trust-domain example.org --address ca1.example.org >out
{
  code guides/audit-archive 'Configure an archive' | sed "/^mintmark/d; s#s3://example-audit/prod#$archive#"
  echo 'interval = "1s"'
} >>"$MINTMARK_DIR/server.toml"
restart_server
mint() { for _ in $(seq "$1"); do mintmark jwt mint --spiffe-id spiffe://example.org/web --audience a >out; done; }
found() { { mintmark doctor || true; } | grep -E "$1"; }

eventually 'found "ok +audit-archive"'
follow guides/audit-archive 'Configure an archive'
replace 30d 2s
follow guides/audit-archive 'Set the local window'
mint 256
eventually 'mintmark audit list --action audit.release | grep audit.release'

KEY=$(log_key)
replace s3://example-audit/prod/1-9d58 "$archive/$(basename "${KEY%%+*}")"
follow guides/audit-archive 'Verify the archive'
follow guides/audit-archive 'Delete old events from the archive'

mv archive lost
mint 1
eventually 'found "audit-archive.*unusable.*the disk of"'
sed -i '/^ *\[audit.archive\]/,$d' "$MINTMARK_DIR/server.toml"
restart_server
section guides/audit-archive 'Abandon an archive'
step
eventually 'found "info +audit-archive.*no archive"'
step
follow guides/audit-archive 'Drop old events'
eventually "query '.first_available == 256' audit verify"
