#!/usr/bin/env bash
# On a host laid out like NixOS (scripts/nixos-like): a VM with a share, and the sample function.
# With the argument `long`: an OCI image, the other function runtimes, and a flake VM that wakes on a second such host through S3.
# shellcheck source=tests/e2e/scenarios/faults.sh
. "$(dirname "$0")/faults.sh"
# shellcheck source=tests/e2e/scenarios/host-checks.sh
. "$SCENARIOS/host-checks.sh"
export BIN NIXOS_LIKE="$WORK/nixos1"
NODE_CONFIG+=$'\nglidefs.program = "/etc/blixard/glidefs"'

# Only the product runs on that host, so the scenario's own tools are not on its PATH.
nixos() { "$SOURCE/scripts/nixos-like" "$@"; }
blixard() { nixos blixard "$@"; }
is_ready() { blixard nodes | grep "^n$1 .*ready"; }

# start_daemon N ARGUMENT...
start_daemon() {
    add_host "$1"
    mkdir "n$1"
    NIXOS_LIKE="$WORK/nixos$1" nsenter --net="/run/netns/n$1" "$SOURCE/scripts/nixos-like" blixardd -c "n$1.toml" "${@:2}" &>"n$1/blixardd.log" &
    eventually is_ready "$1"
}

check_flake() {
    local runner
    # shellcheck source=tests/e2e/scenarios/flake.sh
    . "$SCENARIOS/flake.sh"
    cat nix.conf >>nixos1/root/etc/nix/nix.conf
    sed -i "s|vcpu = 2;|stubPath = $(jq .stubPath nixos1/host.json);|" flake/flake.nix
    blixard vm create web --flake ./flake#web
    guest web 'echo kept >/file'
    runner=$(field web settings.runner)
    blixard vm sleep web
    blixard cluster invite >invitation
    start_daemon 2 --join invitation
    test ! -e "nixos2/root$runner"
    blixard cluster drain n1
    blixard vm start web
    prints n2 field web node
    prints kept guest web 'cat /file'

    step 'a runner with user-mode networking'
    blixard vm stop web
    sed -i 's/"tap"/"user"/' flake/flake.nix
    blixard vm create user --flake ./flake#web
    guest user 'ip address show eth0 | grep "inet "'
}

step 'the host has no files of the distribution'
prints '/bin/sh /usr/bin /usr/bin/env' nixos /bin/sh -c 'shopt -s nullglob; echo /bin/* /lib* /sbin* /usr/* /usr/*/*'
start_daemon 1
if [[ ${1:-} == long ]]; then run_steps oci python provided flake; else run_steps base nix; fi
