#!/bin/sh
# VIRTIOFSD TAG ro|rw DIRECTORY: serves one share, in a private mount namespace.
set -e
virtiofsd=$1 tag=$2 mode=$3
mount --bind "$4" "$PWD/$tag"
[ "$mode" = rw ] || mount -o remount,bind,ro "$PWD/$tag"
if "$virtiofsd" --help 2>&1 | grep -q -- --shared-dir; then
    set -- --socket-path="$tag.sock" --shared-dir "$PWD/$tag" --modcaps=-mknod:-setfcap
    # crosvm asks the server for the tag.
    if "$virtiofsd" --help | grep -q -- --tag; then set -- "$@" --tag "$tag"; fi
    exec "$virtiofsd" "$@"
fi
# QEMU's older virtiofsd locks a file below /run that is named after the socket.
mount -t tmpfs tmpfs /run
mkdir /run/share
mount --no-canonicalize --bind "$tag" /run/share
exec "$virtiofsd" --socket-path="$tag.sock" -o source=/run/share -o modcaps=-mknod:-setfcap --rlimit-nofile=0
