# The runbook repairs a volume whose root directory has lost its mode.
pin=$(recorded_pin)
chmod 755 "$(volume_of 0)"
kubectl -n mintmark delete pod ca-server-0
rejects_keys() { kubectl -n mintmark logs ca-server-0 | grep MM-1007; }
answers rejects_keys
follow 'Wrong file modes'
