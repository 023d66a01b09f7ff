#!/usr/bin/env bash
# Installed programs serve a disk, boot a VM and run a function, in a root filesystem that lacks the checkout and every
# program that the packages do not depend on. That filesystem is an overlay, so the host does not change.
#
#   install.sh deb     packages $BIN and installs it with dpkg, then tests an upgrade, a purge and the tarballs
#   install.sh cargo   runs `cargo install --git` on HEAD; INSTALL_ROOT names the --root of a finished run instead
set -euo pipefail
METHOD="${1:-}" SOURCE="$(realpath "$(dirname "$0")/../../..")"
[[ $METHOD == deb || $METHOD == cargo ]] || { echo 'usage: install.sh deb|cargo' >&2 && exit 2; }
# Cargo needs the network, so it runs before cluster.sh restarts this script without one.
if [[ $METHOD == cargo && -z ${INSTALL_ROOT:-} ]]; then
    INSTALL_ROOT="$(realpath "${BIN:?set BIN to the directory with the programs}/../cargo-install")"
    env -C / cargo install --locked --git "file://$SOURCE" --root "$INSTALL_ROOT" --target-dir "$INSTALL_ROOT/build" \
        glidefs blixard orchestrator blixard-guest
fi
[[ $METHOD == deb ]] || INSTALL_ROOT="$(realpath -e "$INSTALL_ROOT")"
export INSTALL_ROOT
# shellcheck source=tests/e2e/scenarios/cluster.sh
. "$(dirname "$0")/cluster.sh"
# shellcheck source=tests/e2e/scenarios/overlay-root.sh
. "$SCENARIOS/overlay-root.sh"

DISK='nbd+unix:///disk?socket=/run/glidefs/nbd.sock'

inside() {
    env -i HOME=/root PATH=/root/.cargo/bin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin AWS_EC2_METADATA_DISABLED=true \
        chroot "$ROOT" "$@"
}

# Keeps the programs of essential packages, of our Depends, and of nix-bin for the function.
remove_undeclared_programs() {
    {
        dpkg-query -Wf '${Essential} ${Package}\n' | sed -n 's/^yes //p'
        sed -n 's/^Depends: //p' "$SOURCE"/packaging/deb/*.control | tr , '\n' | grep -v @
        "$SOURCE/scripts/package" --list required
        echo nix-bin
    } | xargs apt-cache depends --recurse --installed --important | grep '^[a-z0-9]' | sort -u >declared
    dpkg-query -Wf '${Package} ${binary:Package}\n' | awk 'NR == FNR { keep[$1]; next } !($1 in keep) { print $2 }' declared - |
        xargs dpkg-query -L | grep -E '^(/usr)?/s?bin/[^/]+$' | inside xargs -d '\n' rm -f
    refuses "'jq': No such file" inside jq --version
}

# check_files PREFIX
check_files() {
    local file
    for file in man/man1/{glidefs,glidefs-run,blixard,blixardd}.1.gz {bash-completion/completions,doc}/{glidefs,blixard} \
        fish/vendor_completions.d/{glidefs,blixard}.fish glidefs/glidefs.toml blixard/blixard.toml; do
        inside test -s "$1/share/$file" || fail "$1/share/$file is missing"
    done
    inside test -x "$1/lib/glidefs/create-token"
    for file in glidefs blixardd; do
        grep -q "^ExecStart=$1/bin/$file " "$ROOT$1/lib/systemd/system/$file.service"
        lacks .symtab readelf --sections "$ROOT$1/bin/$file"
    done
}

start_glidefs() {
    inside glidefs run -c /etc/glidefs/glidefs.toml &>>glidefs.log &
    eventually inside glidefs export list
}

check_disk() { inside qemu-io -f raw -c 'read -P 0x5a 0 1M' "$DISK"; }
in_vm() { inside blixard vm exec web -- sh -ec "$1"; }
install_debs() { inside sh -c 'dpkg --install /root/dist/*.deb'; }

step "install with $METHOD"
make_root
for path in /dev /proc /sys; do mount --rbind "$path" "$ROOT$path"; done
remove_undeclared_programs
if [[ $METHOD == deb ]]; then
    CARGO_TARGET_DIR="$ROOT/root" DPKG_DEB_COMPRESSOR_TYPE=none "$SOURCE/scripts/package" --bin-dir "$BIN"
    install_debs
    prints '' inside dpkg --verify glidefs blixard
    check_files /usr
else
    install -D -t "$ROOT/root/.cargo/bin" "$INSTALL_ROOT"/bin/{glidefs,blixard,blixardd,blixard-guest}
    "$SOURCE/packaging/create-token.sh" "$ROOT/etc/glidefs/token"
fi
chmod 700 "$ROOT/root"

step 'GlideFS serves a disk'
install -D -m 600 "$SOURCE/packaging/glidefs.toml" "$ROOT/etc/glidefs/glidefs.toml"
start_glidefs
prints '600 root' inside stat -c '%a %U' /etc/glidefs/token
refuses token inside glidefs export list --token wrong
inside glidefs export create disk 1
inside qemu-io -f raw -c 'write -P 0x5a 0 1M' "$DISK"
check_disk

step 'Blixard boots a VM'
printf '[qemu]\naccelerator = "tcg"\n' | cat "$SOURCE/packaging/blixard.toml" - >"$ROOT/etc/blixard.toml"
inside blixard cluster init -c /etc/blixard.toml
inside blixard doctor
inside blixard vm create web --image base --memory 128
eventually in_vm 'echo first boot >/run/marker'

if [[ $METHOD == deb ]]; then
    step 'an upgrade and a refused purge leave the VM and the disk running'
    servers="$(pgrep -x glidefs)"
    install_debs
    refuses 'blixardd is still running' inside dpkg --purge blixard glidefs
    inside glidefs upgrade
    prints "$servers" pgrep -x glidefs
    prints 'first boot' in_vm 'dd if=/run/marker of=/marker conv=fsync 2>/dev/null; cat /marker'
    check_disk
fi
inside blixard vm stop web

step 'Blixard runs a function'
echo '{ event, context }: "Hello, " + event.name' >"$ROOT/root/hello.nix"
inside blixard fn deploy hello /root/hello.nix
prints '"Hello, world"' inside blixard fn invoke hello --data '{"name":"world"}'

if [[ $METHOD == deb ]]; then
    step 'a purge keeps the data and the configuration'
    inside blixard cluster stop --force
    eventually refuses 'blixardd --guard' inside dpkg --purge blixard
    kill "$(pgrep -f '^blixardd --guard')"
    eventually inside dpkg --purge blixard
    refuses 'glidefs is still running' inside dpkg --purge glidefs
    for pid in $servers; do kill "$pid"; done
    eventually inside dpkg --purge glidefs
    refuses "'glidefs': No such file" inside glidefs --version

    step 'the tarballs take over that data'
    for tarball in "$ROOT"/root/dist/*.tar.gz; do
        inside tar -C /usr/local --strip-components=1 --no-overwrite-dir -xf "${tarball#"$ROOT"}"
    done
    check_files /usr/local
    start_glidefs
    check_disk
    inside blixard cluster init -c /etc/blixard.toml
    eventually inside blixard vm show web
fi
step 'passed'
