# shellcheck shell=bash
# Builds OCI images from the host's programs, in the directory `rootfs`. Source it after cluster.sh.

# add_programs PROGRAM...: copies busybox and these programs to rootfs/bin, with their libraries.
add_programs() {
    local program
    mkdir -p rootfs/{bin,etc}
    install -d -m 1777 rootfs/tmp
    printf 'root:x:0:0::/:/bin/sh\nweb:x:1000:1000::/tmp:/bin/sh\n' >rootfs/etc/passwd
    printf 'root:x:0:\nweb:x:1000:\n' >rootfs/etc/group
    for program in busybox "$@"; do
        program=$(command -v "$program")
        cp "$program" rootfs/bin
        # ldd fails for a static program.
        { ldd "$program" 2>/dev/null | grep -o '/[^ ]*' || true; } | xargs -r cp -L --parents -t rootfs
    done
    chroot rootfs /bin/busybox --install -s /bin
}

# add_files PATH...: copies files and directories to the same place in the image, with the libraries that they need.
add_files() {
    cp -rL --parents "$@" rootfs
    { find -L "$@" -type f -exec ldd {} + 2>/dev/null || true; } | grep -o '/[^ :]*' | sort -u | xargs -r cp -L --parents -t rootfs
}

# add_script NAME: writes standard input to rootfs/bin as a shell script.
add_script() { { echo '#!/bin/sh' && cat; } | install /dev/stdin "rootfs/bin/$1"; }

# pack_image FILE OPTION...: writes an OCI archive with these options of `umoci config`. It also stays in `layout:latest`.
pack_image() {
    umoci init --layout layout
    umoci new --image layout:latest
    umoci insert --image layout:latest rootfs /
    umoci config --image layout:latest "${@:2}"
    tar -cf "$1" -C layout .
}

# nginx_config DIRECTORY HTTP: prints the configuration of a single nginx process that writes only to this directory.
nginx_config() {
    local kind
    echo "daemon off; master_process off; user root; pid $1/nginx.pid; events { worker_connections 4000; }"
    echo 'http { access_log off;'
    for kind in client_body proxy fastcgi uwsgi scgi; do echo "${kind}_temp_path $1/$kind;"; done
    echo "$2 }"
}

# Serves an empty registry on 127.0.0.1:5000.
start_registry() {
    printf 'version: 0.1\nstorage: { filesystem: { rootdirectory: %s } }\nhttp: { addr: "127.0.0.1:5000" }\n' "$WORK/registry" >registry.yml
    docker-registry serve registry.yml >registry.log 2>&1 &
    eventually curl -f 127.0.0.1:5000/v2/
}
