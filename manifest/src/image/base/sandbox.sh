# shellcheck shell=bash
# Sourced by build.sh: adds bash, Python, the account `user` with sudo, and the host's curl, git, pgrep, ss and tput to $ROOT.
# shellcheck source=/dev/null # runtime.sh is checked separately.
source "$SCRIPTS/runtime.sh"

# A setuid copy of BusyBox that only root and the group `user` may run.
SETUID_SU=/usr/libexec/sudo/su

add_sandbox_runtime() {
    local name program
    add_provided_runtime
    for name in git pgrep pkill ss tput; do
        if program="$(command -v "$name")"; then add_command "$(realpath "$program")" "$name"; fi
    done
    add_git_programs
    add_terminfo
    add_sandbox_python
    add_account
    add_sudo
    # A version manager may have installed a program under /root.
    [[ -z $(ls -A "$ROOT/root") ]] || chmod 711 "$ROOT/root"
}

add_git_programs() {
    local directory file templates
    directory="$(git --exec-path 2>/dev/null)" || return 0
    in_store "$directory" && return
    mkdir -p "$ROOT$directory"
    for file in "$directory"/git*; do
        if [[ $file -ef $directory/git ]]; then
            ln -s /usr/bin/git "$ROOT$file"
        elif [[ $file == */git-remote-http* || $file == *envsubst ]] || grep -qI . "$file"; then
            # The other binaries are mostly servers, of 2 MiB each.
            add_binary "$file"
        fi
    done
    templates="${directory%/*/*}/share/git-core/templates"
    [[ ! -d $templates ]] || cp -rL --parents "$templates" "$ROOT"
}

add_terminfo() {
    local file
    for file in {/usr/share,/lib,/etc}/terminfo/{d/dumb,l/linux,v/vt100,{s/screen,t/tmux,x/xterm}{,-256color}}; do
        [[ ! -f $file ]] || install -D -m 644 "$file" "$ROOT/usr/share/terminfo/${file#*/terminfo/}"
    done
}

add_sandbox_python() {
    local python
    require python3 python3
    python="$(python3 -I -c 'import os, sys; print(os.path.realpath(sys.executable))')"
    add_command "$python" python3
    ln -s python3 "$ROOT/usr/bin/python"
    in_store "$python" || add_python_library "$python"
    find "$ROOT" -name EXTERNALLY-MANAGED -delete
    # venv needs ensurepip, whose wheels Debian and Fedora keep in a separate directory.
    if add_host_package "$python" ensurepip && [[ -d /usr/share/python-wheels ]]; then
        cp -rL --parents /usr/share/python-wheels "$ROOT"
    fi
    if add_host_package "$python" pip; then
        printf '#!/bin/sh\nexec /usr/bin/python3 -m pip "$@"\n' | install /dev/stdin "$ROOT/usr/bin/pip3"
        ln -s pip3 "$ROOT/usr/bin/pip"
    fi
}

# Copies a Python package of the host, or returns 1 if the host lacks it: PYTHON NAME
add_host_package() {
    local directory
    directory="$("$1" -I -c "import $2; print($2.__path__[0])" 2>/dev/null)" || return 1
    in_store "$directory" && return
    mkdir -p "$ROOT$directory"
    tar -C "$directory" -ch --exclude=__pycache__ . | tar -C "$ROOT$directory" -x --no-same-owner || fail "cannot copy $directory"
    compile_python "$1" "$directory"
}

add_account() {
    mkdir -p "$ROOT"/{home/user,etc/profile.d}
    echo 'user:x:1000:1000:user:/home/user:/bin/bash' >>"$ROOT/etc/passwd"
    echo 'user:x:1000:' >>"$ROOT/etc/group"
    printf '/bin/sh\n/bin/bash\n' >"$ROOT/etc/shells"
    cat >"$ROOT/etc/profile" <<'END'
# Every command of a sandbox reads this file, so it starts no process.
export LANG="${LANG:-C.UTF-8}"
case :$PATH: in *":$HOME/.local/bin:"*) ;; *) export PATH="$PATH:$HOME/.local/bin" ;; esac
[ -z "${PS1:-}" ] || PS1='\u@\h:\w\$ '
for profile in /etc/profile.d/*.sh; do
    [ ! -r "$profile" ] || . "$profile"
done
unset profile
END
}

# The real sudo needs PAM and its configuration. BusyBox's su needs only that root has an empty password.
add_sudo() {
    install -D "$BUSYBOX" "$ROOT$SETUID_SU"
    printf 'root::1::::::\nnobody:*:1::::::\nuser:*:1::::::\n' | install -m 600 /dev/stdin "$ROOT/etc/shadow"
    sed "s|@SU@|$SETUID_SU|" <<'END' | install /dev/stdin "$ROOT/usr/bin/sudo"
#!/bin/bash
# A subset of sudo. It always keeps the environment, except for USER, LOGNAME and, without -E, HOME.
if ((UID != 0)); then
    SUDO_USER=${USER:-user} SUDO_UID=$UID SUDO_GID=${GROUPS[0]} exec @SU@ -m -s /bin/bash -- root /usr/bin/sudo "$@"
fi

usage() {
    echo "sudo: $1; usage: sudo [-EHiknSsv] [-u USER] [NAME=VALUE...] [COMMAND...]" >&2
    exit 1
}

# The names start with `_`, because an assignment would change an exported variable of the same name.
_user=root _flags=
while getopts :EHiknSsvu:-: _option; do
    case $_option${OPTARG:-} in
    u* | -user=*) _user=${OPTARG#user=} ;;
    -preserve-env*) _flags+=E ;;
    -set-home) _flags+=H ;;
    -login) _flags+=i ;;
    -non-interactive) ;;
    [EHiknSsv]) _flags+=$_option ;;
    :*) usage "-$OPTARG needs a value" ;;
    *) usage "unsupported option -${_option#\?}$OPTARG" ;;
    esac
done
shift $((OPTIND - 1))

while IFS=: read -r _name _ _uid _ _ _home _; do
    [[ $_user == "$_name" || $_user == "#$_uid" ]] && break
done </etc/passwd
[[ $_name ]] || usage "unknown user $_user"
export USER=$_name LOGNAME=$_name
[[ $_flags == *E* && $_flags != *[Hi]* ]] || export HOME=$_home
while [[ ${1:-} =~ ^[A-Za-z_][A-Za-z0-9_]*= ]]; do
    export "$1"
    shift
done

_arguments=()
[[ $_flags != *i* ]] || { cd && _arguments=(-l); }
if (($#)); then
    _arguments+=(-c 'exec -- "$@"' sudo "$@")
elif [[ $_flags != *[is]* ]]; then
    [[ $_flags == *[kv]* ]] && exit
    usage 'no command'
fi
exec @SU@ -m -s /bin/bash -- "$_name" "${_arguments[@]}"
END
}

# Changes the finished filesystem, so that the build needs no root and creates no setuid file on the host: DISK
set_sandbox_permissions() {
    printf 'set_inode_field %s\n' '/home/user '{uid,gid}' 1000' "$SETUID_SU "{'gid 1000','mode 0104750'} |
        debugfs -w -f - "$1" &>/dev/null || fail "debugfs could not set the permissions of /home/user and $SETUID_SU"
}
