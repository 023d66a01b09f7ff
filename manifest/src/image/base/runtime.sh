# shellcheck shell=bash
# Sourced by build.sh: adds a function runtime to $ROOT, from the programs on PATH and their closures.

# A range, because the newest awslambdaric needs Python 3.10 and a directory of wheels may have an earlier one.
PYTHON_PACKAGES=('awslambdaric>=3.1.1,<=4.2.3' simplejson==4.3.0 snapshot-restore-py==1.0.0)
# Lambda's Python has these. An index or a directory of wheels may lack them.
AWS_SDK_PACKAGES=(boto3==1.45.14 botocore==1.45.14 jmespath==1.1.0 python-dateutil==4.0.0 s3transfer==0.19.6 urllib3==2.8.1)
CA_BUNDLE=/etc/ssl/certs/ca-certificates.crt

# provided|python|nodejs|nix|sandbox
add_runtime() {
    local libc
    require ldconfig libc-bin
    libc="$(ldd "$BASH" | grep -o '/[^ ]*/libc\.so\.6')" || fail "$BASH does not use glibc, which the function runtimes need"
    [[ $1 == sandbox ]] || mkdir -p "$ROOT/var/task"
    # First, because a store path is copied only if the image has no part of it.
    "add_$1_runtime"
    add_system_libraries "${libc%/*}"
    add_locale "${libc%/*}"
    add_certificates
    [[ $1 == nix ]] || add_time_zones
    # The loader needs a cache to find libraries outside its default directories.
    {
        find "$ROOT" -path "$ROOT/nix" -prune -o -name 'lib*.so.*' -printf '/%P\n'
        echo "$libc"
    } | sed 's|/[^/]*$||' | sort -u >"$ROOT/etc/ld.so.conf"
    ldconfig -X -r "$ROOT" -f /etc/ld.so.conf -C /etc/ld.so.cache || fail "ldconfig could not index the image's libraries"
}

in_store() { [[ $1 == /nix/store/* ]]; }

# Copies a program with its closure, and links it into /usr/bin: REAL_PATH NAME
add_command() {
    if in_store "$1"; then add_store_closure "$1"; else add_binary "$1"; fi
    [[ $1 == "/usr/bin/$2" ]] || ln -s "$1" "$ROOT/usr/bin/$2"
}

# A Nix build cannot query the store, and names a file with the paths in $BLIXARD_IMAGE_CLOSURE.
add_store_closure() {
    local path paths
    if [[ -n ${BLIXARD_IMAGE_CLOSURE:-} ]]; then
        paths="$(<"$BLIXARD_IMAGE_CLOSURE")"
    else
        require nix-store nix-bin
        paths="$(nix-store --query --requisites "$1")" || fail "nix-store could not list the dependencies of $1"
    fi
    # Store directories are read-only, which would prevent the removal of $WORK.
    for path in $paths; do [[ -e $ROOT$path ]] || echo "${path#/}"; done |
        tar -C / -c --mode=u+w -T - | tar -C "$ROOT" -x --no-same-owner
}

# Copies a program or library with the libraries that it needs: FILE [PATH_IN_IMAGE]
add_binary() {
    [[ -e $ROOT${2:-$1} ]] || install -D "$1" "$ROOT${2:-$1}"
    add_libraries "$ROOT" "$1"
}

# Adds what a function's own binaries expect of any Linux, to the one directory that every loader searches: LIBC_DIRECTORY
add_system_libraries() {
    local name directory directories loader
    IFS=: read -ra directories <<<"$1:${BLIXARD_IMAGE_LIBRARIES:-}"
    for name in lib{anl,crypt,gcc_s,mvec,nsl,rt,util,z}.so.1 lib{dl,nss_dns,nss_files,resolv}.so.2 lib{m,stdc++}.so.6 libpthread.so.0; do
        for directory in "${directories[@]}"; do
            [[ -e $directory/$name ]] || continue
            add_binary "$directory/$name" "$1/$name"
            break
        done
    done
    [[ $FLAVOR == nix || -e $ROOT$1/libstdc++.so.6 ]] ||
        fail "libstdc++.so.6 is not in $1: install it (Debian: libstdc++6), or name its directory in BLIXARD_IMAGE_LIBRARIES"
    loader=/lib64/ld-linux-x86-64.so.2
    if [[ -e $1/${loader##*/} && ! -e $ROOT$loader ]]; then add_binary "$1/${loader##*/}" "$loader"; fi
    printf 'passwd: files\ngroup: files\nhosts: files dns\n' >"$ROOT/etc/nsswitch.conf"
}

# Copies glibc's C.UTF-8 locale, if it has one: LIBC_DIRECTORY
add_locale() {
    local locale parent
    for locale in "$1"/{.,..}/locale/C.{utf8,UTF-8}; do
        [[ -d $locale ]] || continue
        parent="$ROOT$(realpath "${locale%/*}")"
        mkdir -p "$parent"
        [[ -e $parent/C.utf8 ]] || cp -rL --no-preserve=mode "$locale" "$parent/C.utf8"
        # Lambda sets LANG=en_US.UTF-8.
        ln -sfT C.utf8 "$parent/en_US.utf8"
        return
    done
}

add_certificates() {
    local bundle
    for bundle in "${SSL_CERT_FILE:-}" "${NIX_SSL_CERT_FILE:-}" "$CA_BUNDLE" /etc/pki/tls/certs/ca-bundle.crt ''; do
        [[ -f $bundle ]] && break
    done
    [[ -n $bundle ]] || fail "found no CA certificates: install them (Debian: ca-certificates), or set SSL_CERT_FILE"
    install -D -m 644 "$bundle" "$ROOT$CA_BUNDLE"
    mkdir -p "$ROOT"/{etc/pki/tls/certs,usr/lib/ssl}
    # OpenSSL's default paths on Debian and on Amazon Linux.
    ln -s "$CA_BUNDLE" "$ROOT/usr/lib/ssl/cert.pem"
    ln -s "$CA_BUNDLE" "$ROOT/etc/pki/tls/cert.pem"
    ln -s "$CA_BUNDLE" "$ROOT/etc/pki/tls/certs/ca-bundle.crt"
}

add_time_zones() {
    local directory
    for directory in "${TZDIR:-}" /usr/share/zoneinfo /etc/zoneinfo; do
        [[ -e $directory/UTC ]] || continue
        mkdir -p "$ROOT/usr/share/zoneinfo"
        tar -C "$directory/" -ch --mode=u+w --exclude={posix,right,localtime} . | tar -C "$ROOT/usr/share/zoneinfo" -x --no-same-owner
        return
    done
}

add_nodejs_runtime() {
    local node directory library
    require node nodejs
    # node may be a version manager's shim.
    node="$(node -p 'fs.realpathSync(process.execPath)')"
    add_command "$node" node
    # Debian keeps some of Node's own modules outside the program.
    if library="$(ldd "$node" | grep -o '/[^ ]*libnode[^ ]*')"; then
        while read -r directory; do
            [[ ! -d $directory ]] || cp -rL --parents "$directory" "$ROOT"
        done < <(grep -aoE '/usr/share/nodejs/[A-Za-z0-9_./-]+js' "$library" | sed 's|/[^/]*$||' | sort -u)
    fi
    install -D "$SCRIPTS/bootstrap.cjs" "$ROOT/var/runtime/bootstrap"
    # ES modules ignore NODE_PATH.
    ln -s /opt/nodejs/node_modules "$ROOT/node_modules"
}

# AWS's sample `bootstrap` uses bash and curl.
add_provided_runtime() {
    local name program
    for name in bash curl; do
        program="$(command -v "$name")" || continue
        add_command "$(realpath "$program")" "$name"
        [[ -f $ROOT/bin/$name && ! -L $ROOT/bin/$name ]] || ln -sf "/usr/bin/$name" "$ROOT/bin/$name"
    done
}

add_python_runtime() {
    local python extensions
    require python3 python3
    # python3 may be a version manager's shim or a symlink in a virtual environment.
    python="$(python3 -I -c 'import os, sys; print(os.path.realpath(sys.executable))')"
    add_command "$python" python3
    mkdir -p "$ROOT/var/runtime"
    in_store "$python" || add_python_library "$python"
    if ! in_store "$python" || ! "$python" -I -c 'import awslambdaric' 2>/dev/null; then add_python_packages "$python"; fi
    mapfile -t extensions < <(find "$ROOT/var/runtime" -name '*.so')
    add_libraries "$ROOT" "${extensions[@]}"
    compile_python "$python" /var/runtime
    install "$SCRIPTS/bootstrap.py" "$ROOT/var/runtime/bootstrap"
}

# PYTHON
add_python_library() {
    local stdlib extensions
    stdlib="$("$1" -I -c 'import sysconfig; print(sysconfig.get_path("stdlib"))')"
    [[ -d $stdlib/json ]] || fail "$stdlib is not a complete standard library: install it (Debian: python3)"
    mkdir -p "$ROOT$stdlib"
    tar -C "$stdlib" -ch --exclude={__pycache__,test,tests,'_test*.so','config-3*',site-packages,sitecustomize.py} \
        --exclude={ensurepip,idlelib,tkinter,'_tkinter*',turtledemo} . | tar -C "$ROOT$stdlib" -x --no-same-owner
    # The originals, because an extension may find its libraries relative to its own path.
    mapfile -t extensions < <(find "$ROOT$stdlib" -name '*.so' -printf "$stdlib/%P\n")
    add_libraries "$ROOT" "${extensions[@]}"
    compile_python "$1" "$stdlib"
}

# Python cannot cache bytecode on a read-only root. Unchecked bytecode stays valid when modification times change.
# PYTHON DIRECTORY_IN_IMAGE
compile_python() {
    "$1" -I -m compileall -q -j 0 --invalidation-mode unchecked-hash -s "$ROOT" -p / "$ROOT$2" >&2 || fail "$1 could not compile $2"
}

# PYTHON
add_python_packages() {
    local pip=("$1" -m pip) version
    if ! "${pip[@]}" --version &>/dev/null; then
        pip=("$(command -v pip3 || command -v pip)") || fail "pip is not on PATH: install it (Debian: python3-pip)"
    fi
    # pip may belong to another version of Python.
    version="$("$1" -I -c 'import platform; print(platform.python_version())')"
    pip=(env PIP_USER=0 PIP_REQUIRE_VIRTUALENV=0 PIP_ROOT_USER_ACTION=ignore "${pip[@]}" install --quiet --disable-pip-version-check
        --no-compile --no-deps --only-binary :all: --python-version "$version" --target "$ROOT/var/runtime")
    "${pip[@]}" "${PYTHON_PACKAGES[@]}" "${AWS_SDK_PACKAGES[@]}" &>/dev/null || "${pip[@]}" "${PYTHON_PACKAGES[@]}" >&2 ||
        fail "pip could not install ${PYTHON_PACKAGES[*]} for Python $version: without a package index, set PIP_NO_INDEX=1 and PIP_FIND_LINKS to a directory of wheels"
    rm -rf "$ROOT/var/runtime/simplejson/tests"
}

add_nix_runtime() {
    require nix nix-bin
    add_command "$(realpath "$(command -v nix)")" nix
}
