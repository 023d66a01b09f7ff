# Downloads and unpacks Debian packages without installing them, for the scripts that build test guests.
#
# apt-get uses a private source list and directories in $WORK, so the host's stay unchanged. The caller must create $WORK.

MIRROR="${DEBIAN_MIRROR:-http://deb.debian.org/debian}"
KEYRING=/usr/share/keyrings/debian-archive-keyring.gpg
# Exit code if the packages are unavailable: the host is not Debian on x86-64, or no mirror has them.
NO_PACKAGE=3

fail() {
    echo "${0##*/}: $1" >&2
    exit "${2:-1}"
}

# Guests run programs copied from this host, so the architectures must match.
look_for_debian() {
    [[ "$(uname -m)" == x86_64 ]] || fail "guests are x86-64, and this machine is not" "$NO_PACKAGE"
    command -v apt-get >/dev/null || fail "no apt-get here: Debian's packages are not to be had" "$NO_PACKAGE"
    [[ -e $KEYRING ]] || fail "no $KEYRING: Debian's packages are not to be had" "$NO_PACKAGE"
}

# Installs each package whose file is missing: PACKAGE:FILE...
install_tools() {
    local entry missing=() as_root=()
    for entry in "$@"; do
        [[ -e "${entry#*:}" ]] || missing+=("${entry%%:*}")
    done
    [[ ${#missing[@]} -eq 0 ]] && return 0
    if [[ $EUID -ne 0 ]]; then
        as_root=(sudo)
    fi
    export DEBIAN_FRONTEND=noninteractive
    "${as_root[@]}" apt-get update -q || fail "apt-get update failed, and ${missing[*]} are needed"
    "${as_root[@]}" apt-get install -q -y --no-install-recommends "${missing[@]}" ||
        fail "cannot install ${missing[*]}"
    # One package may have removed another: this release's QEMU removes a newer qemu-utils.
    [[ ${FUNCNAME[1]} == install_tools ]] || install_tools "$@"
}

# Runs an apt tool on the private directories. It stays the current user, because `_apt` cannot write there.
own_apt() {
    local tool="$1"
    shift
    "$tool" -q -o Dir::Etc::SourceList="$WORK/guest.sources" -o Dir::Etc::SourceParts=/dev/null \
        -o Dir::State::Lists="$WORK/lists" -o Dir::Cache="$WORK/cache" -o APT::Architecture=amd64 \
        -o APT::Sandbox::User="$(id -un)" "$@"
}

# Points `own_apt` at one release: SUITE COMPONENTS
ask_suite() {
    rm -rf "$WORK/lists" "$WORK/cache"
    mkdir -p "$WORK/lists/partial" "$WORK/cache/archives/partial"
    printf 'Types: deb\nURIs: %s\nSuites: %s\nComponents: %s\nArchitectures: amd64\nSigned-By: %s\n' \
        "$MIRROR" "$1" "$2" "$KEYRING" >"$WORK/guest.sources"
    own_apt apt-get update
}

# Downloads packages and unpacks them into $WORK/tree.
unpack_packages() {
    local package
    mkdir -p "$WORK/packages" "$WORK/tree"
    (cd "$WORK/packages" && own_apt apt-get download "$@") || return
    for package in "$WORK"/packages/*.deb; do
        dpkg -x "$package" "$WORK/tree"
    done
}
