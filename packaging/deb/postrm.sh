#!/bin/sh
# A purge keeps the data and the configuration, which can hold unpublished writes and the only copy of a password.
set -e
[ "$1" = remove ] || [ "$1" = purge ] || exit 0
link="${DPKG_ROOT:-}/etc/systemd/system/multi-user.target.wants/@DAEMON@.service"
# A link that still resolves enables the administrator's own unit.
if [ "$1" = purge ] && [ ! -e "$link" ]; then rm -f "$link"; fi
[ -n "${DPKG_ROOT:-}" ] || [ ! -d /run/systemd/system ] || systemctl daemon-reload || true
