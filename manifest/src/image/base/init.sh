#!/run/blixard/busybox sh
# shellcheck shell=dash
# PID 1 of the `base` image and of OCI images. It uses only the programs in /run/blixard, because the root may have none.
# With an argument, this script is one of the services that PID 1 starts, or the hook that udhcpc calls.
RUN=/run/blixard
USER_PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin:$RUN/bin
export PATH=$RUN/bin HOME=/root

boot() {
    # busybox's halt, poweroff and reboot send these signals.
    trap 'shut_down poweroff' USR1 USR2
    trap 'shut_down reboot' TERM INT
    # Ctrl-Alt-Del sends SIGINT instead of resetting the VM. Firecracker has no power button.
    echo 0 >/proc/sys/kernel/ctrl-alt-del
    $RUN/busybox --install -s $RUN/bin
    if ! is_function; then
        acpid -f -c $RUN/acpi -l /dev/null -p $RUN/acpid.pid -a $RUN/none -M $RUN/none &
    fi
    [ -d /etc ] || mkdir /etc
    [ -d /tmp ] || mkdir -m 1777 /tmp
    [ -f $RUN/shares ] && mount_shares
    is_function || prepare_for_containers
    start_network
    # After a failure, the supervisor tries again and reports the cause.
    [ -f $RUN/mounts.json ] && $RUN/blixard-guest mount
    if ! is_function && ! is_sandbox && { [ -e /.blixard/config.json ] || grep -qs '"command"' $RUN/process.json; }; then
        : >$RUN/supervised
    fi
    spawn "$0" agent </dev/null
    is_function || start_user_services
    # `wait` reaps orphans and lets traps run.
    while :; do
        sleep 2147483647 &
        wait $!
    done
}

# A function instance runs only the network and the agent, which starts the function's runtime.
is_function() { has_kernel_argument blixard_function=1; }

# A sandbox has no workload and no console shell: the agent starts its processes.
is_sandbox() { has_kernel_argument blixard_sandbox=1; }

# A build starts its own command after its steps, and must not run that of its base.
is_template_build() { grep -q '^t-' $RUN/hostname; }

has_kernel_argument() {
    local arguments
    read -r arguments </proc/cmdline
    case " $arguments " in *" $1 "*) ;; *) return 1 ;; esac
}

# Each line is `TAG ro|rw TARGET`. Without its share, a workload would write to the root disk, so a failure is fatal.
mount_shares() {
    local line tag mode target
    while IFS= read -r line || [ "$line" ]; do
        tag=${line%% *} mode=${line#* } target=${line#* * }
        mkdir -p "$target" && mount -t virtiofs -o "${mode%% *}" "$tag" "$target" && continue
        echo "blixard: cannot mount the share at $target; powering off"
        shut_down poweroff
    done <$RUN/shares
}

# The kernel loads the modules of /.blixard/tools when a program first needs them.
prepare_for_containers() {
    local modules
    # A volume that is mounted later then also appears in the workload's mount namespace.
    mount --make-rshared /
    mount -t cgroup2 cgroup2 /sys/fs/cgroup
    mkdir -p /dev/mqueue /dev/net
    mount -t mqueue mqueue /dev/mqueue
    [ -e /dev/net/tun ] || mknod -m 666 /dev/net/tun c 10 200
    [ -e /dev/fuse ] || mknod -m 666 /dev/fuse c 10 229
    [ -e /dev/loop-control ] || mknod -m 660 /dev/loop-control c 10 237
    modules=/lib/modules/$(uname -r)
    [ -e "$modules" ] || { mkdir -p /lib/modules && ln -sf /.blixard/tools/modules "$modules"; }
    echo $RUN/bin/modprobe >/proc/sys/kernel/modprobe
}

start_user_services() {
    [ -s $RUN/user-data ] && spawn "$0" user-data </dev/null
    if [ -e $RUN/supervised ]; then
        spawn "$0" workload </dev/null
    elif ! is_sandbox; then
        spawn cttyhack "$0" console
    elif ! is_template_build; then
        spawn env PATH=$USER_PATH $RUN/blixard-guest start-command </dev/null
    fi
}

# Starts a command in the background: the second setsid forks. With `&`, the command and its children would ignore SIGINT.
spawn() {
    setsid setsid "$@"
}

start_network() {
    local file name=
    for file in /etc/hostname /etc/hosts /etc/resolv.conf; do [ -L $file ] && rm $file; done
    [ -f $RUN/hostname ] && read -r name <$RUN/hostname
    for file in /proc/sys/kernel/hostname /etc/hostname; do echo "${name:-blixard}" >$file; done
    write_hosts 127.0.1.1
    ip link set lo up
    [ -e /sys/class/net/eth0 ] || return
    ip link set eth0 up
    udhcpc -i eth0 -s "$0" -O mtu -b -t 3 -T 1 -A 3
}

# Maps the hostname to an address, and keeps the lines that the image or the user added.
write_hosts() {
    local name line kept=
    read -r name </proc/sys/kernel/hostname
    [ -f /etc/hosts ] && while read -r line || [ "$line" ]; do
        case $line in *'# blixard') ;; *) kept="$kept$line\n" ;; esac
    done </etc/hosts
    printf '%b127.0.0.1 localhost # blixard\n::1 localhost # blixard\n%s # blixard\n' "$kept" "$1 $name" >/etc/hosts
}

# shellcheck disable=SC2154 # udhcpc passes the lease in the environment.
apply_lease() {
    local server
    # ifconfig replaces an old address, and leaves an unchanged one and its routes alone.
    ifconfig eth0 "$ip" ${subnet:+netmask "$subnet"} ${mtu:+mtu "$mtu"}
    [ "$router" ] && ip route replace default via "${router%% *}" dev eth0
    {
        [ "$domain" ] && echo "search $domain"
        for server in $dns; do echo "nameserver $server"; done
    } >/etc/resolv.conf
    write_hosts "$ip"
}

run_user_data() {
    local line shell=
    read -r line <$RUN/user-data
    case $line in
    '#!/bin/sh') [ -x /bin/sh ] || shell=$RUN/bin/sh ;;
    '#!'*) ;;
    *) return ;;
    esac
    PATH=$USER_PATH $shell $RUN/user-data || echo "blixard: user-data exited with status $?"
}

run_workload() {
    # As in Docker, any user may open /dev/stdout, bind any port and ping.
    chmod 666 /dev/console
    echo 0 >/proc/sys/net/ipv4/ip_unprivileged_port_start
    echo 0 2147483647 >/proc/sys/net/ipv4/ping_group_range
    PATH=$USER_PATH $RUN/blixard-guest supervise
    kill -USR2 1
}

# An interactive shell ignores SIGTERM. It exits at shutdown because the end of this session leader hangs up the terminal.
run_console() {
    trap : INT QUIT
    while :; do
        PATH=$USER_PATH $RUN/bin/sh
        sleep 1
    done
}

# poweroff|reboot
shut_down() {
    trap '' USR1 USR2 TERM INT
    [ -e $RUN/supervised ] && $RUN/blixard-guest stop
    kill -TERM -1
    kill -CONT -1
    wait_for_processes 20
    kill -KILL -1
    wait_for_processes 2
    umount -a -r -t noproc,sysfs,devtmpfs,devpts,tmpfs,cgroup2,mqueue
    "$1" -f
}

# Waits until only PID 1 is left, for at most this many seconds. Kernel threads and zombies have no `exe`.
wait_for_processes() {
    local now deadline exe busy
    # Not `read`, which hangs in a trap handler of BusyBox 1.38.
    while now=$(cut -d. -f1 /proc/uptime) && [ "$now" -lt "${deadline:=$((now + $1))}" ]; do
        busy=
        for exe in /proc/[0-9]*/exe; do [ "$exe" != /proc/1/exe ] && [ -e "$exe" ] && busy=yes; done
        [ "$busy" ] || return
        sleep 0.1
    done
}

case $1 in
'') [ $$ -eq 1 ] && boot ;;
agent) while :; do PATH=$USER_PATH $RUN/blixard-guest; sleep 1; done ;;
user-data) run_user_data ;;
workload) run_workload ;;
console) run_console ;;
bound | renew) apply_lease ;;
esac
