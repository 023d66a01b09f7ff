#!/bin/sh
# Never starts or restarts a service: a restart of GlideFS disconnects disks, and cluster nodes must restart one at a time.
set -e
[ "$1" = configure ] || exit 0
[ -n "${DPKG_ROOT:-}" ] || [ ! -d /run/systemd/system ] || systemctl daemon-reload || true
[ -n "${2:-}" ] || exit 0
case "$DPKG_MAINTSCRIPT_PACKAGE" in
glidefs) echo "A running GlideFS server keeps its old version until you run 'glidefs upgrade'." ;;
blixard) echo "A running node keeps its old version until you run 'systemctl restart blixardd'. Restart one node at a time." ;;
esac
