#!/usr/bin/env bash
# A new version of an image, a template or a function stores only what changed. Node 1 imports, and node 2 reads.
# The argument `long` imports 20 versions, and adds builds and functions. STEPS selects among the checks.
# shellcheck disable=SC2016 # The guests expand these variables.
# shellcheck source=tests/e2e/scenarios/faults.sh
. "$(dirname "$0")/faults.sh"
# shellcheck source=tests/e2e/scenarios/oci.sh
. "$SCENARIOS/oci.sh"
VERSIONS=2 CHECKS=(imports)
[[ ${1:-} != long ]] || VERSIONS=20 CHECKS+=(builds functions)
LIBRARY_KIB=$((24 << 10))

# stored_kib [VOLUME]
stored_kib() { du -sk --apparent-size "store/nbd/${1:-}" | cut -f1; }
received_kib() { ip -j -s link show port2 | jq '.[0].stats64.tx.bytes / 1024 | floor'; }

# within_limit WHAT KIB CHANGED_KIB: the limit is the changed files, and 5% of the library, which is less than the image.
within_limit() {
    echo "$1: $2 KiB for a change of $3 KiB" >&2
    (($2 <= $3 + LIBRARY_KIB / 20)) || fail "$1: $2 KiB is too much"
}

# write_version DIRECTORY NUMBER: the file that sorts first grows, and each version adds another. Prints their size in KiB.
write_version() {
    mkdir -p "$1"
    [[ -e $1/library ]] || head -c "${LIBRARY_KIB}K" /dev/urandom >"$1/library"
    head -c "$((100 + 37 * $2))K" /dev/urandom >"$1/early"
    head -c 20K /dev/urandom >"$1/note-$2"
    if (($2 == 1)); then yes 'a deleted secret' | head -n 9999 >"$1/secret" || true; else rm -f "$1/secret"; fi
    echo $((120 + 37 * $2))
}
checksum() { (cd "$1" && cat early library note-* | md5sum); }

# check_disk IMAGE: exports it on node 2.
check_disk() {
    rm -f exported
    on 2 blixard image export "$1" exported
    e2fsck -fn exported &>fsck.log || fail "$(<fsck.log)"
}

check_imports() {
    local version changed stored received
    # shellcheck disable=SC2119 # Only busybox.
    add_programs
    for version in $(seq "$VERSIONS"); do
        changed=$(write_version rootfs/app "$version")
        rm -rf layout
        pack_image app.tar --config.cmd sleep --config.cmd 9999
        stored=$(stored_kib || echo 0)
        blixard image import app oci-archive:app.tar
        stored=$(($(stored_kib) - stored)) received=$(received_kib)
        check_disk app
        received=$(($(received_kib) - received))
        if ((version == 1)); then
            grep -q 'a deleted secret' exported
        else
            exits 1 grep -q 'a deleted secret' exported
            within_limit "version $version stored" "$stored" "$changed"
            within_limit "version $version fetched" "$received" "$changed"
        fi
    done
    step 'a version outlives its ancestors'
    for version in $(seq $((VERSIONS - 1))); do blixard image delete "app:$version"; done
    blixard vm create app --image app --memory 128
    prints "$(checksum rootfs/app)" guest app 'cd /app; cat early library note-* | md5sum'
    blixard vm delete app --purge
}

check_builds() {
    local version changed template
    mkdir site
    printf '%s\n' 'FROM base' 'COPY app /app' 'CMD ["sleep", "9999"]' >site/Dockerfile
    for version in 1 2 3 4; do
        changed=$(write_version site/app "$version")
        template=$(blixard --json image build site site --memory 160M | jq -r .template_vm)
        ((version == 1)) || within_limit "template $version stored" "$(stored_kib "$template")" "$changed"
        ((version == 1)) || [[ ! -e store/nbd/$template/boot ]] || prints '' ls "store/nbd/$template/boot"
    done
    check_disk site
    exits 1 grep -q 'a deleted secret' exported
    # Four templates and the newest cache.
    eventually json_matches 'length == 5' blixard --json vm list
    blixard vm create site --image site --memory 128
    prints "$(checksum site/app)" guest site 'cd /app; cat early library note-* | md5sum'
    blixard vm delete site --purge
}

check_functions() {
    local version changed disk
    for version in 1 2 3; do
        changed=$(write_version code "$version")
        printf '%s\n' 'import subprocess' 'def handler(event, context):' \
            '    return subprocess.getoutput("cat early library note-* | md5sum")' >code/main.py
        blixard fn deploy sum code --runtime python --handler main.handler
        disk=$(find store/nbd -maxdepth 1 -name 'function.*.disk' -newer code/main.py -printf %f)
        ((version == 1)) || within_limit "function $version stored" "$(stored_kib "${disk:?}")" "$changed"
        prints "\"$(checksum code)\"" on 2 blixard fn invoke sum
    done
    eventually json_matches 'all(.role == "deleted" or (.name | contains("staging") | not))' glidefs_of 1 export list --all --json
}

start_cluster 2
run_steps "${CHECKS[@]}"
