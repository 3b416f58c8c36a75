# The chart and binary of the last release are upgraded, rolled back and upgraded again, as the runbook describes.
if [ ! -x "$old_binary" ]; then
  echo "$case: $old_binary is missing; build it with .ci/full upgrades" >&2
  exit 1
fi
uninstall_with_volumes
kubectl -n mintmark delete configmap ca-cluster
git archive --prefix=old/ "$old_commit" deploy | tar -x -C "$folder"
helm -n mintmark install ca "$folder/old/deploy/chart" \
  --set trustDomain=example.org,image=localhost/mintmark:old,servers.count=3,podIdentities=false
kubectl -n mintmark rollout status statefulset/ca-server --timeout=300s
answers vote 3
register_web
pin=$(recorded_pin)
old_version=$("$old_binary" --version)
[ "$(ask --version)" = "$old_version" ]

follow Upgrade
follow 'Roll back'
[ "$(ask --version)" = "$old_version" ]
# With --reuse-values, the new templates get the old chart's defaults.
follow Upgrade s/--reset-then-reuse-values/--reuse-values/
[ "$(ask --version)" = "$("$binary" --version)" ]
ask cluster finish-upgrade
