#!/bin/sh
# The first process in a node's new namespaces: mounts the node's file systems, and then runs its arguments.
#   NAME      the host name
#   DISK      the directory with the node's own files
#   LOWER     the root file system that all nodes share
#   PROGRAMS  the directory with Kubernetes' programs
#   CGROUPS   DIRECTORY:CONTROLLERS of each cgroup v1 hierarchy; empty for v2
set -eu
read -r pid rest < /proc/self/stat
root=$DISK/root
mount -t overlay -o "lowerdir=$LOWER,upperdir=$DISK/upper,workdir=$DISK/work" overlay "$root"
cd "$root"
# containerd's overlays cannot lie on another overlay.
mount --bind "$DISK/var" var
mount --bind -o ro "$PROGRAMS" opt/kubernetes
[ ! -d /lib/modules ] || mount --bind -o ro /lib/modules usr/lib/modules
mount --rbind /dev dev
mount -t proc proc proc
mount -t sysfs sysfs sys
mount -t tmpfs -o mode=755 tmpfs run
mkdir run/lock run/netns run/sysctl
echo "$NAME" > proc/sys/kernel/hostname
echo 1 > proc/sys/net/ipv4/ip_forward

if [ -z "$CGROUPS" ]; then
    mount -t cgroup2 cgroup2 sys/fs/cgroup
else
    mount -t tmpfs -o mode=755 tmpfs sys/fs/cgroup
    for hierarchy in $CGROUPS; do
        options=${hierarchy#*:}
        case $options in name=*) options=none,$options ;; esac
        mkdir "sys/fs/cgroup/${hierarchy%%:*}"
        mount -t cgroup -o "$options" cgroup "sys/fs/cgroup/${hierarchy%%:*}"
    done
fi

# The kubelet writes these settings, which no namespace confines. It gets copies, so the machine keeps its own values.
for setting in kernel/panic kernel/panic_on_oops kernel/keys/root_maxbytes kernel/keys/root_maxkeys \
    vm/overcommit_memory vm/panic_on_oom; do
    cat "proc/sys/$setting" > "run/sysctl/${setting##*/}"
    mount --bind "run/sysctl/${setting##*/}" "proc/sys/$setting"
done

pivot_root . mnt
hash -r
umount --lazy /mnt
mount --make-rshared /
echo "$pid" > /var/pid.new
mv /var/pid.new /var/pid
exec "$@"
