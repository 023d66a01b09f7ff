#!/bin/sh
# COMMAND...: runs a hypervisor in a network namespace whose tap0 has user-mode networking with DHCP.
# slirp4netns runs as the VM's user, so the node's firewall rules for guests apply to it.
set -e
mkfifo unshared ready
(
    read -r _ <unshared
    exec slirp4netns --disable-host-loopback --ready-fd 3 $$ slirp 3>ready >/dev/null
) &
exec unshare --map-root-user --net sh -ec '
    echo >unshared
    read -r _ <ready || true
    printf "%s\n" "link add switch up type bridge" "tuntap add tap0 mode tap" \
        "link set tap0 master switch up" "link set slirp master switch up" | ip -batch -
    exec "$@"' sh "$@"
