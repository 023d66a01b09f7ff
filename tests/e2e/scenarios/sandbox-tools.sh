#!/usr/bin/env bash
# The Debian templates on a node without internet: their tools, package mirrors and IPython. STEPS selects among the checks.
# Needs `scripts/install-test-tools e2b sandbox-image`. sandbox-tools.py has the client.
# shellcheck source=tests/e2e/scenarios/cluster.sh
. "$(dirname "$0")/cluster.sh"
unset "${!E2B_@}"
# A private address, which a sandbox reaches only because of `allow`.
ADDRESS=10.99.0.1 PORT=8080
export MIRROR_URL=http://$ADDRESS:$PORT
NODE_CONFIG="
[api.sandboxes]
listen = '192.0.2.1:3000'
base_image = 'debian'
apt_mirror = '$MIRROR_URL/debian'
pip_index = '$MIRROR_URL/pypi/simple'
npm_registry = '$MIRROR_URL/npm'
allow = ['$ADDRESS/32']"

# sdk FUNCTION ARGUMENT...: calls a function of sandbox-tools.py.
sdk() { PYTHONPATH="$BIN/../e2b/python" timeout 2400 /usr/bin/python3 -B "$SCENARIOS/sandbox-tools.py" "$@"; }

start_mirror() {
    cp -r "$BIN/../sandbox-mirror" mirror
    find mirror/npm -type f -exec sed -i "s|MIRROR_URL|$MIRROR_URL|" {} +
    ip address add "$ADDRESS/32" dev lo
    /usr/bin/python3 -m http.server --bind $ADDRESS --directory mirror $PORT &>mirror.log &
    eventually curl -fs "$MIRROR_URL/debian/key.asc"
}

setup() {
    local variables requests
    start_mirror
    start_cluster 1
    ip -n n1 route add default via 192.0.2.254
    blixard cluster settings --memory-overcommit 300 --vcpus-per-cpu 50 >/dev/null
    step 'the image'
    blixard image import debian "oci-archive:$BIN/../sandbox-image/debian.tar"
    step 'the default template, which downloads no package'
    requests=$(<mirror.log)
    variables=$(blixard sandbox env)
    eval "$variables"
    # The build only asks whether the mirror has Debian's security archive, which this one lacks.
    grep -q 'GET /debian-security/dists/.*/InRelease' mirror.log
    prints "$requests" grep -vE 'GET /debian(-security)?/dists/[^/]+/(In)?Release |code 404' mirror.log
}

check_commands() { sdk run commands; }
check_packages() { sdk run packages; }
check_vite() { sdk run vite; }
check_notebook() { sdk run_notebook notebook; }
check_results() { sdk run_notebook results; }
check_cells() { sdk run_notebook cells; }
check_random() { sdk random_numbers; }
# ipython/ipykernel#847: a C library or a child process with much output filled a pipe that nothing read, and hung.
check_verbose_child() { sdk run_notebook verbose_child; }
# The kernel has started before the volume is mounted on its working directory.
check_home_volume() { sdk home_volume; }

setup
run_steps commands packages vite notebook results cells random verbose_child home_volume
