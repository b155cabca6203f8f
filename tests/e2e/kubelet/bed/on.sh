#!/bin/sh
# on NODE COMMAND...: runs a command on a machine of the test bed, in this same process.
set -eu
home=${0%/*}/../machines/$1
shift
read -r pid < "$home/pid"
while read -r group; do echo $$ > "$group/system/cgroup.procs"; done < "$home/cgroups"
exec nsenter --target "$pid" --net --mount --uts --cgroup \
    env -C "$PWD" -u METE_SOCKET_DIR CONTAINERD_NAMESPACE=k8s.io "$@"
