#!/bin/sh
# VIRTIOFSD TAG ro|rw SOURCE: serves one share, in a private mount namespace.
# SOURCE is a directory, or the Ceph configuration of a CephFS volume, named after its user.
set -e
virtiofsd=$1 tag=$2 mode=$3 cache=auto
if [ -d "$4" ]; then
    mount --bind "$4" "$PWD/$tag"
else
    ceph-fuse -f --cluster ceph --conf "$4" --id "${4##*/}" "$PWD/$tag" &
    fuse=$! cache=none
    # A client that dies without unmounting blocks the volume's other users until Ceph evicts it.
    trap 'kill "$fuse"; wait' EXIT
    until mountpoint -q "$tag"; do
        kill -0 "$fuse"
        sleep 0.1
    done
fi
[ "$mode" = rw ] || mount -o remount,bind,ro "$PWD/$tag"
if "$virtiofsd" --help 2>&1 | grep -q -- --shared-dir; then
    set -- --socket-path="$tag.sock" --shared-dir "$PWD/$tag" --modcaps=-mknod:-setfcap:-fsetid
    [ "$cache" = auto ] || set -- "$@" --cache never
    # crosvm asks the server for the tag.
    if "$virtiofsd" --help | grep -q -- --tag; then set -- "$@" --tag "$tag"; fi
else
    # QEMU's older virtiofsd locks a file below /run that is named after the socket.
    mount -t tmpfs tmpfs /run
    mount --no-canonicalize --bind -o X-mount.mkdir "$tag" /run/share
    set -- --socket-path="$tag.sock" -o "source=/run/share,cache=$cache" -o modcaps=-mknod:-setfcap:-fsetid --rlimit-nofile=0
fi
[ "$cache" = none ] || exec "$virtiofsd" "$@"
"$virtiofsd" "$@"
