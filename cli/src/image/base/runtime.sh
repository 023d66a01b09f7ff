# shellcheck shell=bash
# Sourced by build.sh: adds a function runtime from the build host's files to $ROOT.

PYTHON_PACKAGES=(awslambdaric==3.1.1 simplejson==4.3.0 snapshot-restore-py==1.0.0)
CA_BUNDLE=/etc/ssl/certs/ca-certificates.crt

# provided|python|nix
add_runtime() {
    mkdir -p "$ROOT/var/task"
    add_system_libraries
    add_system_data
    "add_$1_runtime"
    # The loader needs a cache to find libraries outside its default directories.
    find "$ROOT" -path "$ROOT/nix" -prune -o -name 'lib*.so.*' -printf '/%P\n' | sed 's|/[^/]*$||' | sort -u >"$ROOT/etc/ld.so.conf"
    ldconfig -X -r "$ROOT" || fail "ldconfig could not index the image's libraries"
}

add_system_libraries() {
    local libc name
    require ldconfig libc-bin
    libc="$(ldd "$BASH" | grep -o '/[^ ]*/libc\.so\.6')" || fail "glibc was not found: install the Debian package libc6"
    add_required_library "${libc%/*}/libgcc_s.so.1" libgcc-s1
    add_required_library "${libc%/*}/libstdc++.so.6" libstdc++6
    for name in lib{anl,crypt,mvec,nsl,rt,util,z}.so.1 lib{dl,nss_dns,nss_files,resolv}.so.2 libm.so.6 libpthread.so.0; do
        if [[ -e ${libc%/*}/$name ]]; then add_binary "${libc%/*}/$name"; fi
    done
    printf 'passwd: files\ngroup: files\nhosts: files dns\n' >"$ROOT/etc/nsswitch.conf"
}

# FILE PACKAGE
add_required_library() {
    require_file "$1" "$2"
    add_binary "$1"
}

# FILE PACKAGE
require_file() {
    [[ -r $1 ]] || fail "$1 was not found: install the Debian package $2"
}

# Copies a program or library with its dependencies: FILE [PATH_IN_IMAGE]
add_binary() {
    install -D "$1" "$ROOT${2:-$1}"
    add_libraries "$ROOT" "$1"
}

add_system_data() {
    local locale=/usr/lib/locale/C.utf8
    require_file "$CA_BUNDLE" ca-certificates
    install -D -m 644 "$CA_BUNDLE" "$ROOT$CA_BUNDLE"
    mkdir -p "$ROOT"/{etc/pki/tls/certs,usr/lib/locale,usr/lib/ssl}
    # OpenSSL's default paths on Debian and on Amazon Linux.
    ln -s "$CA_BUNDLE" "$ROOT/usr/lib/ssl/cert.pem"
    ln -s "$CA_BUNDLE" "$ROOT/etc/pki/tls/cert.pem"
    ln -s "$CA_BUNDLE" "$ROOT/etc/pki/tls/certs/ca-bundle.crt"
    [[ -d $locale ]] || locale=/usr/lib/locale/C.UTF-8
    require_file "$locale" libc-bin
    cp -rL "$locale" "$ROOT/usr/lib/locale/C.utf8"
    # Lambda sets LANG=en_US.UTF-8.
    ln -s C.utf8 "$ROOT/usr/lib/locale/en_US.utf8"
}

# AWS's sample `bootstrap` uses bash and curl.
add_provided_runtime() {
    local name program
    for name in bash curl; do
        program="$(PATH="/usr/bin:$PATH" command -v "$name")" || continue
        add_binary "$program" "/usr/bin/$name"
        ln -sf "/usr/bin/$name" "$ROOT/bin/$name"
    done
}

add_python_runtime() {
    local python stdlib extensions
    PATH="/usr/bin:$PATH" require python3 python3
    # python3 may be a version manager's shim or a symlink in a virtual environment.
    python="$(PATH="/usr/bin:$PATH" python3 -I -c 'import os, sys; print(os.path.realpath(sys.executable))')"
    stdlib="$("$python" -I -c 'import os; print(os.path.dirname(os.__file__))')"
    require_file "$stdlib/json" python3
    add_python_packages "$python"
    add_binary "$python"
    [[ $python == /usr/bin/python3 ]] || ln -s "$python" "$ROOT/usr/bin/python3"
    mkdir -p "$ROOT$stdlib"
    tar -C "$stdlib" -ch --exclude={__pycache__,test,tests,'_test*.so','config-3*',site-packages,sitecustomize.py} \
        --exclude={ensurepip,idlelib,tkinter,'_tkinter*',turtledemo} . | tar -C "$ROOT$stdlib" -x --no-same-owner
    mapfile -t extensions < <(find "$ROOT$stdlib" "$ROOT/var/runtime" -name '*.so')
    add_libraries "$ROOT" "${extensions[@]}"
    # Python cannot cache bytecode on a read-only root. Unchecked bytecode stays valid when modification times change.
    "$python" -I -m compileall -q -j 0 --invalidation-mode unchecked-hash -s "$ROOT" -p / "$ROOT$stdlib" "$ROOT/var/runtime" >&2 ||
        fail "$python could not compile its standard library and awslambdaric"
    install "$SCRIPTS/bootstrap.py" "$ROOT/var/runtime/bootstrap"
}

# PYTHON
add_python_packages() {
    local pip=("$1" -m pip) version
    if ! "${pip[@]}" --version &>/dev/null; then
        pip=("$(command -v pip3 || command -v pip)") || fail "pip was not found: install the Debian package python3-pip"
    fi
    # pip may belong to another version of Python.
    version="$("$1" -I -c 'import platform; print(platform.python_version())')"
    PIP_USER=0 PIP_REQUIRE_VIRTUALENV=0 PIP_ROOT_USER_ACTION=ignore "${pip[@]}" install --quiet --disable-pip-version-check \
        --no-compile --no-deps --only-binary :all: --python-version "$version" --target "$ROOT/var/runtime" "${PYTHON_PACKAGES[@]}" >&2 ||
        fail "pip could not install ${PYTHON_PACKAGES[*]} for Python $version: without a package index, set PIP_NO_INDEX=1 and PIP_FIND_LINKS to a directory of wheels"
    rm -rf "$ROOT/var/runtime/simplejson/tests"
}

add_nix_runtime() {
    local nix
    require nix nix-bin
    nix="$(realpath "$(command -v nix)")"
    if [[ $nix == /nix/store/* ]]; then
        # The host's ldd cannot be trusted with a program that has its own loader.
        "${nix%/*}/nix-store" --query --requisites "$nix" >"$WORK/closure" || fail "nix-store could not list the dependencies of $nix"
        mkdir -p "$ROOT/nix/store"
        # Store directories are read-only, which would prevent the removal of $WORK.
        sed 's|^/||' "$WORK/closure" | tar -C / -c --mode=u+w -T - | tar -C "$ROOT" -x --no-same-owner
        ln -s "$nix" "$ROOT/usr/bin/nix"
    else
        add_binary "$nix" /usr/bin/nix
    fi
}
