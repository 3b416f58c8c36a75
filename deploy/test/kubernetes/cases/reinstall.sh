# After a removal with all data of the servers, an installation makes another cluster, and the agents accept it.
uninstall_with_volumes
kubectl -n mintmark delete configmap ca-cluster
kubectl -n default delete pod web
. deploy/test/kubernetes/cases/notes.sh
