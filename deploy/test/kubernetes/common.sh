# Setup for every script of test_kubernetes.py, in its own network namespace.
ip link set lo up
# The images have Python at the same path as this machine.
python=$(python3 -c 'import os, sys; print(os.path.realpath(sys.executable))')
# The upgrade tests in chaos-tests put the last release, 0.6, here.
old_commit=6fb274f
old_binary=target/tmp/releases/$old_commit/mintmark

# The same binary is a plugin of kubectl.
mkdir "$folder/kubectl-plugins"
ln -s "$binary" "$folder/kubectl-plugins/kubectl-mintmark"
PATH=$folder/kubectl-plugins:$PATH
