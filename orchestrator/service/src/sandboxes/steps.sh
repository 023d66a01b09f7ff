# shellcheck shell=dash
# FUNCTION ARGUMENT...: a step of a template's build. It runs in the guest, and needs no program of the image.
PATH=/run/blixard/bin

# The SDKs run each command in a login shell, whose profile would otherwise replace the image's PATH.
prepare() {
    mkdir -p /etc/profile.d
    # shellcheck disable=SC2016 # The login shell expands it.
    echo 'PATH=${BLIXARD_PATH:-$PATH}' >/etc/profile.d/00-blixard.sh
}

# USER FIELD: prints a field of a name's or UID's account.
account() { awk -F: -v user="${1%%:*}" -v field="$2" '$1 == user || $3 == user { print $field; exit }' /etc/passwd; }

# USER[:GROUP]: adds the user's own group, if none is named.
with_group() {
    local group
    case $1 in *:*) echo "$1" ;; *) group=$(account "$1" 4) || :; echo "$1:${group:-$1}" ;; esac
}

add_user() {
    local id=1000
    case $1 in '' | root | [0-9]* | *[!a-zA-Z0-9_-]*) return ;; esac
    touch /etc/passwd /etc/group
    [ -z "$(account "$1" 3)" ] || return 0
    while grep -q ":$id:" /etc/passwd /etc/group; do id=$((id + 1)); done
    echo "$1:x:$id:$id::/home/$1:/bin/bash" >>/etc/passwd
    echo "$1:x:$id:" >>/etc/group
    [ ! -e /etc/shadow ] || echo "$1:*:::::::" >>/etc/shadow
    mkdir -p "/home/$1" /etc/sudoers.d
    chown "$id:$id" "/home/$1"
    [ "$1" != user ] || echo 'user ALL=(ALL:ALL) NOPASSWD: ALL' >/etc/sudoers.d/user
}

# PATH OWNER
make_directory() {
    [ -d "$1" ] || make_directory "$(dirname "$1")" "$2"
    [ -d "$1" ] || { mkdir "$1" && chown "$(with_group "$2")" "$1"; }
}

# ARCHIVE SOURCE TARGET OWNER MODE USER WORKDIR
copy() {
    local source target=$3 owner=$4 stage=$1.d pattern=${2%%\*\**} IFS=
    case $target in /*) ;; *) target=${7:-$(account "$6" 6)}/$target ;; esac
    mkdir "$stage"
    cd "$stage" || exit
    # Not every BusyBox detects compression.
    if [ "$(od -An -N2 -tx1 "$1")" = ' 1f 8b' ]; then tar -xzf "$1"; else tar -xf "$1"; fi
    rm "$1"
    # chown clears these bits.
    find . -type f -perm -4000 -print0 >"$1.u"
    find . -type f -perm -2000 -print0 >"$1.g"
    chown -Rh "$(with_group "$owner")" .
    for source in u g; do xargs -0r chmod $source+s <"$1.$source" && rm "$1.$source"; done
    [ -z "$5" ] || find . ! -type l -exec chmod "$5" {} +
    # shellcheck disable=SC2086 # It is a pattern. The shell's do not match a leading dot.
    if [ -e "./$pattern" ]; then set -- "./$pattern"; elif [ "${pattern##*/}" = '*' ]; then set -- ./$pattern ./${pattern%?}.[!.]*; else set -- ./$pattern; fi
    for source; do
        [ $# -eq 1 ] || [ -e "$source" ] || [ -L "$source" ] || continue
        if [ -d "$source" ]; then
            make_directory "$target" "$owner"
            merge "$source" "$target"
        else
            [ $# -eq 1 ] || target=${target%/}/
            make_directory "${target%/*}/" "$owner"
            mv -f "$source" "$target"
        fi
    done
    rm -rf "$stage"
}

# SOURCE TARGET: existing directories keep their owner and mode, and links to directories stay links.
merge() {
    local entry
    for entry in "$1"/* "$1"/.[!.]* "$1"/..?*; do
        if [ -d "$entry" ] && [ ! -L "$entry" ] && [ -d "$2/${entry##*/}" ]; then
            merge "$entry" "$2/${entry##*/}"
        elif [ -e "$entry" ] || [ -L "$entry" ]; then
            mv -f "$entry" "$2/"
        fi
    done
}

"$@"
