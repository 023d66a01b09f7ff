#!/bin/sh
# Never starts or restarts a service: a restart of GlideFS disconnects disks, and cluster nodes must restart one at a time.
set -e
[ "$1" = configure ] || exit 0
# The unit also does this, but `glidefs check` needs the sample's token before the first start.
if [ "$DPKG_MAINTSCRIPT_PACKAGE" = glidefs ] && [ -z "${2:-}" ]; then
    "${DPKG_ROOT:-}/usr/lib/glidefs/create-token" "${DPKG_ROOT:-}/etc/glidefs/token"
fi
[ -n "${DPKG_ROOT:-}" ] || [ ! -d /run/systemd/system ] || systemctl daemon-reload || true
[ -n "${2:-}" ] || exit 0
case "$DPKG_MAINTSCRIPT_PACKAGE" in
glidefs) echo "A running GlideFS server keeps its old version until you run 'glidefs upgrade'." ;;
blixard) echo "A running node keeps its old version until you run 'systemctl restart blixardd'. Restart one node at a time." ;;
esac
