# shellcheck shell=bash
# tools|notebook: a step of a built-in template's build. It runs as root in a Debian or Ubuntu image, with `bash -e`.
# A step downloads only the packages that the image lacks. APT_MIRROR, PIP_INDEX_URL and NPM_REGISTRY are optional URLs.

# PACKAGE:PROOF, where the proof is a command or a file. An image that has its own Node.js, for example, gets no second one.
TOOLS=(
    ca-certificates:/etc/ssl/certs/ca-certificates.crt netbase:/etc/services tzdata:/usr/share/zoneinfo/UTC sudo:sudo
    gawk:gawk less:less file:file patch:patch jq:jq ripgrep:rg nano:nano sqlite3:sqlite3 gpg:gpg
    unzip:unzip zip:zip xz-utils:xz bzip2:bzip2 zstd:zstd
    procps:ps psmisc:killall lsof:lsof iproute2:ip netcat-openbsd:nc
    curl:curl wget:wget git:git openssh-client:ssh rsync:rsync
    gcc:cc g++:c++ libc6-dev:/usr/include/stdio.h make:make pkg-config:pkg-config
    python3:python3 python-is-python3:python python3-pip:pip python3-dev:python3-config
    nodejs:node npm:npm
)
# PACKAGE:MODULE
TOOL_MODULES=(python3-venv:ensurepip)
NOTEBOOK_MODULES=(
    python3-ipykernel:ipykernel python3-jupyter-client:jupyter_client
    python3-numpy:numpy python3-pandas:pandas python3-matplotlib:matplotlib python3-pil:PIL
)

tools() {
    local name missing
    for name in APT_MIRROR PIP_INDEX_URL NPM_REGISTRY; do
        [[ ${!name:-} =~ ^(https?://[[:graph:]]+)?$ ]] || fail "$name must be an http:// or https:// URL without spaces"
    done
    [[ -z ${APT_MIRROR:-} ]] || replace_apt_sources
    mapfile -t missing < <(missing_programs "${TOOLS[@]}" && missing_modules "${TOOL_MODULES[@]}")
    install_packages "${missing[@]}"
    configure_shell
    configure_pip
    [[ -z ${NPM_REGISTRY:-} ]] || npm config set --global --no-update-notifier registry "$NPM_REGISTRY"
    # Otherwise sudo resolves the hostname, which is new in each sandbox.
    echo 'Defaults !fqdn' | install -D -m 440 /dev/stdin /etc/sudoers.d/blixard
    # Commands have no terminal on which a package could ask a question.
    [[ ! -x /usr/bin/debconf-set-selections ]] || debconf-set-selections <<<'debconf debconf/frontend select Noninteractive'
}

notebook() {
    local missing
    mapfile -t missing < <(missing_modules "${NOTEBOOK_MODULES[@]}")
    if ((${#missing[@]})) && [[ ! $(command -v python3) -ef /usr/bin/python3 ]]; then
        fail "the image has its own Python, which cannot use apt's packages. Install these in the image with pip: ipykernel pandas matplotlib"
    fi
    install_packages "${missing[@]}"
    # The imports write any missing bytecode, and Matplotlib's font cache, of which each account has its own.
    python3 -c 'import ipykernel.kernelapp, jupyter_client, matplotlib.pyplot, pandas'
    ! id user &>/dev/null || sudo -H -u user "$(command -v python3)" -c 'import matplotlib.font_manager'
}

fail() {
    echo "$1" >&2
    exit 1
}

# The source names no keyring, so apt accepts the distribution's keys and those that the image has in /etc/apt/trusted.gpg.d.
replace_apt_sources() (
    # shellcheck source=/dev/null
    . /etc/os-release
    [[ -d /etc/apt && ${VERSION_CODENAME:-} ]] || fail "an apt mirror needs a Debian or Ubuntu image"
    suites="$VERSION_CODENAME $VERSION_CODENAME-updates" components=main
    [[ $ID != ubuntu ]] || suites+=" $VERSION_CODENAME-security" components+=' universe'
    rm -rf /etc/apt/sources.list /etc/apt/sources.list.d/* /var/lib/apt/lists/*
    printf 'Types: deb\nURIs: %s\nSuites: %s\nComponents: %s\n' "$APT_MIRROR" "$suites" "$components" |
        install -D -m 644 /dev/stdin /etc/apt/sources.list.d/mirror.sources
    [[ $ID != ubuntu ]] || return 0
    # Debian's security updates are in a separate archive, and its official image has some of them installed.
    security=/etc/apt/sources.list.d/mirror-security.sources
    printf 'Types: deb\nURIs: %s-security\nSuites: %s-security\nComponents: main\n' "${APT_MIRROR%/}" "$VERSION_CODENAME" >"$security"
    if ! apt-get -q -o Acquire::http::Timeout=20 -o APT::Update::Error-Mode=any update &>/dev/null; then
        echo "WARNING: apt cannot read ${APT_MIRROR%/}-security, so the template gets no security updates" >&2
        rm "$security"
    fi
    rm -rf /var/lib/apt/lists/*
)

missing_programs() {
    local entry proof
    for entry; do
        proof=${entry#*:}
        [[ $proof == /* && -e $proof ]] || command -v "$proof" >/dev/null || echo "${entry%:*}"
    done
}

missing_modules() {
    if ! command -v python3 >/dev/null; then
        printf '%s\n' "${@%:*}"
        return
    fi
    python3 - "$@" <<'END'
import importlib.util, sys
for package, module in (it.split(":") for it in sys.argv[1:]):
    if not importlib.util.find_spec(module):
        print(package)
END
}

install_packages() {
    local output apt=(apt-get -q -o Acquire::http::Timeout=20 -o Acquire::Retries=1 -o Dpkg::Use-Pty=0)
    (($#)) || return 0
    command -v apt-get >/dev/null || fail "the image has no apt, and lacks these packages: $*"
    echo "Installing $*"
    # By default, an unreachable mirror is only a warning.
    if ! output=$("${apt[@]}" -o APT::Update::Error-Mode=any update 2>&1); then
        grep -m 1 '^[EW]:' <<<"$output" | cut -c -400 >&2
        fail "cannot install $# missing packages, because apt cannot read its mirror. Set api.sandboxes.apt_mirror, or set api.sandboxes.base_image to an image that has them"
    fi
    DEBIAN_FRONTEND=noninteractive "${apt[@]}" -o Dpkg::Options::=--force-unsafe-io install -y --no-install-recommends "$@"
    apt-get clean
    rm -rf /var/lib/apt/lists/*
}

# Each command of a sandbox runs in a login shell, and the distribution's profile starts up to three processes.
configure_shell() {
    if cmp -s /etc/profile /usr/share/base-files/profile; then
        cat >/etc/profile <<'END'
# Every command of a sandbox reads this file, so it starts no process.
case :$PATH: in *:/usr/sbin:*) ;; *) PATH=$PATH:/usr/local/sbin:/usr/sbin:/sbin ;; esac
export PATH
if [ "${PS1-}" ] && [ "${BASH-}" ] && [ -r /etc/bash.bashrc ]; then . /etc/bash.bashrc; fi
for script in /etc/profile.d/*.sh; do
    if [ -r "$script" ]; then . "$script"; fi
done
unset script
END
    fi
    rm -f /etc/profile.d/01-locale-fix.sh
    [[ ! -f /root/.profile ]] || sed -i '/^mesg n/d' /root/.profile
    # It follows 00-blixard.sh, which resets the PATH.
    install -D -m 644 /dev/stdin /etc/profile.d/10-blixard-tools.sh <<'END'
export LANG="${LANG:-C.UTF-8}"
# pip installs a user's scripts here.
case :$PATH: in *:"$HOME/.local/bin":*) ;; *) PATH=$HOME/.local/bin:$PATH ;; esac
END
}

# Keeps the image's other settings.
configure_pip() {
    python3 - <<'END'
import configparser, os, urllib.parse
settings = {"break-system-packages": "true", "root-user-action": "ignore", "disable-pip-version-check": "true"}
if index := os.environ.get("PIP_INDEX_URL"):
    settings["index-url"] = index
    if index.startswith("http://"):
        settings["trusted-host"] = urllib.parse.urlsplit(index).netloc.rpartition("@")[2]
config = configparser.RawConfigParser()
config.read("/etc/pip.conf")
config.read_dict({"global": settings})
with open("/etc/pip.conf", "w") as file:
    config.write(file)
END
}

umask 022
"$@"
