#!/bin/bash
# Becomes the systemd of a host of hosts.py: hosts_boot.sh DISK NAME DROPPED_CAPABILITIES ROOT
# It must be the first process of new namespaces. The host writes to DISK, which is in memory, and nowhere else.
set -eu
set +h # ROOT may have its programs in other directories than this machine
disk=$1 name=$2 dropped=$3 root=$4
[ $$ = 1 ]

is_new=$([ -d "$disk/changes" ] || echo yes)
mkdir -p "$disk"/{changes,work,root}
mount -t overlay overlay -o "lowerdir=$root,upperdir=$disk/changes,workdir=$disk/work" "$disk/root"
cd "$disk/root"

for directory in run dev; do mount -t tmpfs -o mode=755 tmpfs $directory; done
mount -t tmpfs -o mode=1777 tmpfs tmp

# The kernel is that of the real machine, so its settings are read-only, and its devices are left out.
mount -t proc proc proc
for path in proc/sys proc/sysrq-trigger proc/irq proc/bus; do
    if [ -e $path ]; then mount --bind -o ro $path $path; fi
done
cat /proc/sys/kernel/random/uuid >run/boot_id
mount --bind -o ro run/boot_id proc/sys/kernel/random/boot_id
mount -t sysfs -o ro sysfs sys
mount -t cgroup2 cgroup2 sys/fs/cgroup
cp -a /dev/{null,zero,full,random,urandom,tty} dev/
mkdir dev/pts dev/shm
mount -t devpts -o newinstance,ptmxmode=666,mode=620,gid=5 devpts dev/pts
ln -s pts/ptmx dev/ptmx

# From here on no path leads to the real machine, not even an absolute symbolic link.
pivot_root . mnt
umount --lazy /mnt
cd /

if [ "$is_new" ]; then
    # Forget what the real machine has enabled, and what its image does to keep services from starting.
    rm -rf /etc/systemd/system /etc/rc?.d/* /usr/sbin/policy-rc.d /.dockerenv /var/log/journal /{etc,var/lib,var/log}/serfmp
    # A twemproxy that root ran on the real machine leaves a log that the unit's user cannot open.
    rm -f /var/log/nutcracker/*.log
    # No mirror can be reached. Without their lists and the index of man pages, apt takes half the time.
    rm -rf /var/lib/apt/lists/* /var/lib/man-db/auto-update /var/lib/serfmp-tasks
    rm -f /etc/{machine-id,hostname,hosts,resolv.conf,fstab} /var/lib/dbus/machine-id
    mkdir /etc/systemd/system /var/log/journal
    tr -d - </proc/sys/kernel/random/uuid >/etc/machine-id
    echo "$name" >/etc/hostname
    echo "$HOSTS" >/etc/hosts
    touch /etc/resolv.conf
    for unit in \
        systemd-{udevd,udev-trigger,sysctl,modules-load,binfmt,random-seed,pstore,repart,timesyncd,logind}.service \
        systemd-{udevd-control,udevd-kernel,journald-audit}.socket {kmod-static-nodes,modprobe@}.service \
        {dev-hugepages,sys-fs-fuse-connections,sys-kernel-{config,debug,tracing}}.mount \
        proc-sys-fs-binfmt_misc.automount {getty,timers}.target; do
        ln -s /dev/null "/etc/systemd/system/$unit"
    done
fi

# In its sandbox the agent may get a new /proc, which would show the boot ID of the real machine.
mkdir -p /run/systemd/system/serfmp.service.d
printf '[Service]\nBindReadOnlyPaths=/run/boot_id:/proc/sys/kernel/random/boot_id\n' \
    >/run/systemd/system/serfmp.service.d/boot-id.conf

hostname "$name"
exec env -i container=test "$(command -v setpriv)" --bounding-set "$dropped" /lib/systemd/systemd --system --unit=multi-user.target
