# Builds the images of the Kubernetes tests from $binary into $folder/images.tar, and sets $python to Python's path in them.
. deploy/test/podman.sh
. deploy/test/images.sh
images=(localhost/mintmark:test localhost/mintmark-setup:test localhost/pause:test localhost/spire-agent:test localhost/mtls:test)
podman tag localhost/mintmark localhost/mintmark:test
podman tag localhost/mintmark-setup localhost/mintmark-setup:test
# An image with one program and its libraries.
program() {
  local path libraries
  path=$(command -v "$1")
  mapfile -t libraries < <(ldd "$path" 2>/dev/null | grep -o '/lib[^ ]*')
  tar -C "${path%/*}" -ch "$1" "${libraries[@]}" | podman import -q --change "ENTRYPOINT $2" - "localhost/$3:test"
}
program catatonit '["/catatonit", "-P"]' pause
program spire-agent '["/spire-agent"]' spire-agent

# An image for pods that talk to each other: their scripts, with a copy of Python and of the libraries that it needs.
read -r python modules <<<"$(python3 -c 'import os, sys, sysconfig; print(os.path.realpath(sys.executable), sysconfig.get_path("stdlib"))')"
mapfile -t libraries < <(ldd "$python" "$modules"/lib-dynload/*.so | grep -o '/[^ :]*[.]so[^ :]*' | sort -u)
mkdir "$folder/mtls"
tar --hard-dereference -chf "$folder/mtls/python.tar" --exclude=test --exclude='*-packages' --exclude=__pycache__ --exclude='config-*' \
  "$python" "$modules" "${libraries[@]}"
cp deploy/test/kubernetes/{mtls,lifecycle/traffic}.py "$folder/mtls/"
sed -i "1s|.*|#!$python|" "$folder/mtls/traffic.py"
printf 'FROM localhost/mintmark-setup\nADD python.tar mtls.py traffic.py /\n' >"$folder/mtls/Containerfile"
build_image -t localhost/mtls:test "$folder/mtls"

# The upgrade tests in chaos-tests put release 0.4 here.
old_commit=8236f01
old_binary=target/tmp/releases/$old_commit/mintmark
if [ -x "$old_binary" ]; then
  mkdir "$folder/old"
  strip -o "$folder/old/mintmark" "$old_binary"
  printf 'FROM localhost/mintmark\nCOPY mintmark /usr/bin/\n' >"$folder/old/Containerfile"
  build_image -t localhost/mintmark:old "$folder/old"
  images+=(localhost/mintmark:old)
fi
podman save -q --multi-image-archive -o "$folder/images.tar" "${images[@]}"
# Podman keeps a full copy of each layer, which takes gigabytes.
rm -rf "$folder/storage"

# The same binary is a plugin of kubectl.
mkdir "$folder/kubectl-plugins"
ln -s "$binary" "$folder/kubectl-plugins/kubectl-mintmark"
PATH=$folder/kubectl-plugins:$PATH
