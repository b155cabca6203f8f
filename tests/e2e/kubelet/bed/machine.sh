#!/bin/sh
# machine.sh SITE NUMBER: simulates the machine nNUMBER with network, mount, UTS and cgroup
# namespaces. It prints a PID in them. When its input ends, as it also does if the test is killed,
# it kills everything on the machine.
set -eu
site=$1 number=$2
name=n$number
home=$site/machines/$name

start() {
    mkdir -p "$home"
    grep -E '^\S+ /sys/fs/cgroup\S* cgroup2? ' /proc/self/mounts > "$home/hierarchies"
    awk -v group="${site##*/}-$name" '{ print $2 "/" group }' "$home/hierarchies" > "$home/cgroups"
    trap stop EXIT
    while read -r group; do
        mkdir -p "$group/system"
        if [ -e "$group/cpuset.effective_cpus" ]; then
            for file in cpuset.cpus cpuset.mems; do
                tee "$group/$file" "$group/system/$file" < "$group/../$file" > /dev/null
            done
        fi
        # By default, the whole machine would weigh as much as one process of the host.
        if [ -e "$group/cpu.shares" ]; then echo 3072 > "$group/cpu.shares"; fi
    done < "$home/cgroups"
    "$0" "$site" "$number" isolate
}

stop() {
    while read -r group; do
        for _ in $(seq 200); do
            [ -d "$group" ] || break
            find "$group" -name freezer.state -exec sh -c 'echo THAWED > "$1"' - {} \; || true
            find "$group" -name cgroup.procs -exec xargs -r -a {} kill -KILL \; || true
            find "$group" -depth -type d -delete || sleep 0.1
        done 2> /dev/null
    done < "$home/cgroups"
    rm -rf "$home"
}

join_cgroups() {
    while read -r group; do echo $$ > "$group/$1/cgroup.procs"; done < "$home/cgroups"
}

isolate() {
    join_cgroups .
    exec unshare --net --mount --uts --cgroup --propagation private "$0" "$site" "$number" boot
}

boot() {
    join_cgroups system
    hostname "$name"
    connect
    mount_filesystems
    add_credentials
    echo $$ > "$home/pid"
    echo $$
    exec cat
}

connect() {
    ip link add eth0 type veth peer name "$name" netns "$PPID"
    nsenter --target "$PPID" --net sh -ec "ip link set $name master br0 up
        ip route add 10.244.$number.0/24 via 10.99.0.1$number"
    ip link set lo up
    ip link set eth0 up
    ip address add "10.99.0.1$number/24" dev eth0
    ip route add default via 10.99.0.1
    for other in $(seq 9 | grep -v "$number"); do
        echo "route add 10.244.$other.0/24 via 10.99.0.1$other"
    done | ip -batch -
    echo 1 > /proc/sys/net/ipv4/ip_forward
}

mount_filesystems() {
    cd "$home"
    mkdir lib log etc overlay
    cover -t tmpfs -o mode=755 run /run
    cover --bind lib /var/lib
    mount --bind log /var/log
    mount -t overlay -o lowerdir=/etc,upperdir=etc,workdir=overlay etc /etc
    umount --lazy /sys
    mount -t sysfs sysfs /sys
    mount -t tmpfs -o mode=755 cgroups /sys/fs/cgroup
    while read -r source path type options _; do
        mkdir -p "$path"
        mount -t "$type" -o "$options" "$source" "$path"
    done < hierarchies
    # The kubelet would change these for the whole host.
    for setting in vm/overcommit_memory vm/panic_on_oom kernel/panic kernel/panic_on_oops \
        kernel/keys/root_maxkeys kernel/keys/root_maxbytes; do
        cat "/proc/sys/$setting" > "${setting##*/}"
        mount --bind "${setting##*/}" "/proc/sys/$setting"
    done
    mount --make-rshared /
    rm -rf /etc/resolv.conf /etc/machine-id /etc/cni /etc/containerd /etc/kubernetes /etc/mete
    echo 'nameserver 10.99.0.1' > /etc/resolv.conf
    printf '127.0.0.1 localhost\n10.99.0.1%s %s\n' "$number" "$name" > /etc/hosts
    tr -d - < /proc/sys/kernel/random/uuid > /etc/machine-id
}

# The kubelet's credentials, where kubeadm puts them.
add_credentials() {
    pem=/var/lib/kubelet/pki/kubelet-client-current.pem
    mkdir -p /etc/kubernetes/manifests /etc/kubernetes/pki "${pem%/*}"
    cp "$site/plane/ca.crt" /etc/kubernetes/pki
    openssl genpkey -algorithm EC -pkeyopt ec_paramgen_curve:P-256 -out client.key
    openssl req -x509 -key client.key -CA "$site/plane/ca.crt" -CAkey "$site/plane/ca.key" \
        -subj "/O=system:nodes/CN=system:node:$name" -addext basicConstraints=CA:FALSE > "$pem"
    cat client.key >> "$pem"
    sed -E "s,$site/plane/admin.(crt|key),$pem,g" "$site/plane/admin.kubeconfig" \
        > /etc/kubernetes/kubelet.conf
}

"${3:-start}"
