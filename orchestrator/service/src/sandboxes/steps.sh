# shellcheck shell=dash
# FUNCTION ARGUMENT...: a step of a template's build. It runs in the guest, and needs no program of the image.
PATH=/run/blixard/bin

# The SDKs run each command in a login shell, whose profile would otherwise replace the image's PATH.
prepare() {
    mkdir -p /etc/profile.d
    # shellcheck disable=SC2016 # The login shell expands it.
    echo 'PATH=${BLIXARD_PATH:-$PATH}' >/etc/profile.d/00-blixard.sh
}

# Deletes all but the init's own files.
scratch() {
    find / /etc -mindepth 1 -maxdepth 1 | grep -vxE '/(\.blixard|dev|etc|lost\+found|proc|run|sys|tmp|etc/(hostname|hosts|resolv\.conf))' | xargs rm -rf
}

# Leaves nothing of the mounts or of deleted files on the disk.
finish() {
    rm -rf /.blixard/mounts
    sync
    # Not every hypervisor passes a discard on.
    fstrim / 2>/dev/null || :
}

# NUMBER SOURCE TARGET OWNER MODE ro|rw: a missing source becomes a directory. The owner is empty if the source keeps its own.
add_mount() {
    local missing=$3 list=/run/blixard/mounts/$1.created
    mkdir -p /run/blixard/mounts
    # A cache keeps the owner that an earlier step gave it, unless this mount names another.
    [ ! -d "$2" ] || [ "$4 $5" != '0:0 755' ] || set -- "$1" "$2" "$3" '' '' "$6"
    [ -e "$2" ] || mkdir -p "$2"
    [ -z "$4" ] || { chown "$4" "$2" && chmod "$5" "$2"; }
    : >"$list"
    while [ ! -e "$missing" ]; do
        printf '%s\0' "$missing" >>"$list"
        missing=$(dirname "$missing")
    done
    if [ -d "$2" ]; then mkdir -p "$3"; elif [ ! -e "$3" ]; then mkdir -p "$(dirname "$3")" && : >"$3"; fi
    mount --bind "$2" "$3"
    [ "$6" = rw ] || mount -o remount,bind,ro "$(realpath "$3")"
}

# NUMBER TARGET SOURCE_TO_DELETE: also removes the empty mount point, if `add_mount` created it.
remove_mount() {
    # A process that the command has left may still use it.
    umount -l "$2"
    # shellcheck disable=SC2016 # The inner shell expands it.
    xargs -0rn1 sh -c 'if [ -d "$0" ]; then rmdir "$0"; else rm "$0"; fi 2>/dev/null || :' <"/run/blixard/mounts/$1.created"
    [ -z "$3" ] || rm -rf "$3"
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

# OWNER SCRATCH_FILE: changes everything in the current directory.
change_owner() {
    local bit
    # chown clears these bits.
    find . -type f -perm -4000 -print0 >"$2.u"
    find . -type f -perm -2000 -print0 >"$2.g"
    chown -Rh "$(with_group "$1")" .
    for bit in u g; do xargs -0r chmod $bit+s <"$2.$bit" && rm "$2.$bit"; done
}

# DIRECTORY: a process that works there would keep writing to the root disk after a mount.
check_unused() {
    [ -d "$1" ] || return 0
    # shellcheck disable=SC2012 # One process reads all the links.
    ls -l /proc/[0-9]*/cwd 2>/dev/null | MOUNT=$(realpath "$1")/ awk -F ' -> ' 'index($2 "/", ENVIRON["MOUNT"]) == 1 { exit 1 }' && return
    echo "a process of the template works in $1; choose another directory, such as one below it" >&2
    exit 1
}

# ARCHIVE SOURCE: packs a path or pattern of this stage for `copy`. The links that it names are followed.
pack() {
    local archive=$1 source=$2 IFS='' path
    cd /
    if [ "$source" = . ]; then
        set --
        for path in ./* ./.[!.]*; do
            case $path in ./.blixard | ./dev | ./proc | ./run | ./sys | ./lost+found) ;; *) set -- "$@" "$path" ;; esac
        done
        tar -cf "$archive" "$@"
        return
    fi
    # shellcheck disable=SC2086 # It is a pattern.
    if [ -e "./$source" ]; then set -- "./$source"; else set -- ./$source; fi
    is_pattern "$source" || [ -e "$1" ] || { echo "the stage has no /$source" >&2 && exit 1; }
    mkdir "$archive.d"
    for path; do
        [ -e "$path" ] || continue
        mkdir -p "$archive.d/${path%/*}"
        # Hard links take no space.
        cp -al "$(realpath "$path")" "$archive.d/$path"
    done
    tar -cf "$archive" -C "$archive.d" .
    rm -rf "$archive.d"
}

is_pattern() { case $1 in *[*?[]*) ;; *) return 1 ;; esac; }

# ARCHIVE SOURCE TARGET OWNER MODE USER WORKDIR. With the owner `-`, the files keep theirs.
copy() {
    local source target=$3 owner=$4 stage=$1.d pattern=${2%%\*\**} IFS=
    case $target in /*) ;; *) target=${7:-$(account "$6" 6)}/$target ;; esac
    mkdir "$stage"
    cd "$stage" || exit
    # Not every BusyBox detects compression.
    if [ "$(od -An -N2 -tx1 "$1")" = ' 1f 8b' ]; then tar -xzf "$1"; else tar --numeric-owner -xf "$1"; fi
    rm "$1"
    if [ "$owner" = - ]; then owner=0:0; else change_owner "$owner" "$1"; fi
    [ -z "$5" ] || find . ! -type l -exec chmod "$5" {} +
    # shellcheck disable=SC2086 # It is a pattern. The shell's do not match a leading dot.
    if [ -e "./$pattern" ]; then set -- "./$pattern"; elif [ "${pattern##*/}" = '*' ]; then set -- ./$pattern ./${pattern%?}.[!.]*; else set -- ./$pattern; fi
    for source; do
        [ -e "$source" ] || [ -L "$source" ] || ! is_pattern "$source" || continue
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
