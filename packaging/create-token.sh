#!/bin/sh
# Writes a random API token to FILE with mode 0600, unless FILE exists.
set -eu
file=${1:?usage: create-token FILE}
# A dangling link may name a secret that is not mounted yet.
if [ -e "$file" ] || [ -L "$file" ]; then exit 0; fi
umask 022
mkdir -p "$(dirname "$file")"
random=$(od -An -v -N32 -tx1 /dev/urandom)
# A crash must not leave an empty token, with which the server would never start.
partial=$(mktemp "$file.XXXXXX")
trap 'rm -f "$partial"' EXIT
printf '%s\n' "$(echo "$random" | tr -d ' \n')" >"$partial"
sync "$partial"
ln "$partial" "$file" || [ -s "$file" ]
sync "$(dirname "$file")"
