# After a removal with all data of the servers, an installation makes another cluster, and the agents accept it.
helm -n mintmark uninstall ca --wait
kubectl -n mintmark delete configmap ca-cluster
kubectl -n mintmark delete persistentvolumeclaims --all
kubectl delete persistentvolumes --all
rm -r "$folder"/volume-*
make_volumes
kubectl -n default delete pod web
. deploy/test/kubernetes/cases/notes.sh
