#!/usr/bin/env bash
# A node whose `ip` and `nft` commands time out, as on an overloaded host, still starts its VMs.
# shellcheck source=tests/e2e/scenarios/faults.sh
. "$(dirname "$0")/faults.sh"

# stall PROGRAM TEXT: the program hangs if its input has the text, once for each file in stalls/.
stall() {
    cat >"slow/$1" <<END
#!/bin/sh
if grep -qs '$2' /proc/self/fd/0 && rm "\$(find "$WORK/stalls" -type f | head -n 1)" 2>/dev/null; then exec sleep 60; fi
exec $(command -v "$1") "\$@"
END
    chmod +x "slow/$1"
}

check_tap() {
    touch stalls/{1,2}
    blixard vm create networked --image halt --memory 32 --network net
    prints '' ls stalls
}

check_egress() {
    touch stalls/{1,2}
    refuses 'did not change within' blixard vm create filtered --image halt --memory 32 --deny all
    eventually prints running field filtered phase
    prints '' ls stalls
}

mkdir slow stalls
stall ip 'tuntap add'
stall nft blixard-egress
add_host 1
on 1 env PATH="$WORK/slow:$PATH" blixard cluster init -c n1.toml </dev/null >/dev/null
import_halt_image
blixard network create net --subnet 10.50.0.0/24
run_steps tap egress
