#!/bin/sh
# Refuses to remove a running daemon. Stopping it would cut off VMs and disks. Leaving it is unsafe too: it could not
# restart after a crash, and without the unit's KillMode, systemd would kill the VMs when blixardd exits.
set -e
[ "$1" = remove ] || exit 0
for process in /proc/[0-9]*; do
    case "$(readlink "$process/exe")" in
    '/usr/bin/@DAEMON@' | '/usr/bin/@DAEMON@ (deleted)')
        # A container has its own copy at the same path.
        [ "$(stat -Lc %d:%i "$process/root" 2>/dev/null)" = "$(stat -Lc %d:%i "${DPKG_ROOT:-}/")" ] || continue
        echo "@DAEMON@ is still running as process ${process#/proc/}: $(tr '\0' ' ' <"$process/cmdline")" >&2
        echo "Move or stop the VMs and clients that use it. Then stop its service, send it SIGTERM if it remains, and try again." >&2
        exit 1
        ;;
    esac
done
