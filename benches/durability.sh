#!/usr/bin/env bash
# Measures a 4 KiB write with a flush, and pgbench, for each durability. Run as root, with BIN=target/release. The arguments select among:
#
#   local, ceph   those durabilities; Ceph has one OSD
#   own           `store`, with the journal in the volume's bucket
#   throttled     the same, on a store that allows one write a second per key
#   fast          `store`, with the journal in a bucket that responds after 5 ms
#   rgw           `store`, with the journal in Ceph's S3 gateway
#   root          `store`, with `journal.enabled = false`
# shellcheck source=tests/e2e/scenarios/cluster.sh
. "$(dirname "$0")/../tests/e2e/scenarios/cluster.sh"
# shellcheck source=tests/e2e/scenarios/ceph.sh
. "$SCENARIOS/ceph.sh"
DURATION=${DURATION:-15} CACHE_GB=4 FAST=http://192.0.2.254:9001 RGW=http://192.0.2.254:7480
POSTGRES=$(dirname "$(printf '%s\n' /usr/lib/postgresql/*/bin/postgres | sort -V | tail -n 1)")
export LC_ALL=C PGDATA=$WORK/disk/postgres PGHOST=$WORK/disk/postgres

postgres() { runuser -u postgres -- "$POSTGRES/$1" "${@:2}"; }
signed() { curl -fsS --aws-sigv4 aws:amz:us-east-1:s3 -u "$AWS_ACCESS_KEY_ID:$AWS_SECRET_ACCESS_KEY" -H 'x-amz-content-sha256: UNSIGNED-PAYLOAD' -H 'content-type: text/plain' "$@"; }
metric() { curl -fsS http://127.0.0.1:8081/metrics | awk "/^glidefs_$1/ { sum += \$2 } END { print sum + 0 }"; }

# plain_put_ms URL: the control, which is the median of 100 PUTs of 4 KiB on one connection.
plain_put_ms() {
    head -c 4096 /dev/urandom >page
    signed -X PUT --data-binary @page -w '%{time_total}\n' "$1/plain-[1-100]" | jq -s 'sort[50] * 1000'
}

# Prints the PUTs to both buckets, and the writes of roots. The gateway has no counter, so there each batch counts as one.
counts() {
    local second=0
    [[ $row != fast ]] || second=$(S3_ENDPOINT=$FAST s3_counts | jq .put)
    [[ $row != rgw ]] || second=$(metric export_journal_batches_total)
    s3_counts | jq -c "{puts: (.put + $second), roots: $(metric 'store_requests_total.*replace')}"
}

# measure ROW DURABILITY [SETTINGS [CONTROL_URL]]
measure() {
    local row=$1 uri="nbd+unix:///$1?socket=$WORK/g1/socket" clients before device tps control=null
    start_glidefs 1 "$BUCKET/$row" "durability = '$2'
shared = true
${3:-}"
    glidefs_on 1 export create "$row" 2 >/dev/null
    [[ ! ${4:-} ]] || control=$(plain_put_ms "$4")
    for clients in 1 16; do
        before=$(counts)
        fio --name load --ioengine nbd --uri "$uri" --rw randwrite --fsync 1 --numjobs $clients --group_reporting \
            --time_based --runtime "$DURATION" --output-format json --output fio.json
        jq -c --argjson a "$before" --argjson b "$(counts)" --arg row "$row" --argjson clients $clients --argjson plain_put_ms "$control" '
            .jobs[0] | {$row, $clients, $plain_put_ms, flushes_per_s: .write.iops,
                flush_ms: (.sync.lat_ns.percentile | {p50: (.["50.000000"] / 1e6), p99: (.["99.000000"] / 1e6)}),
                puts_per_flush: (($b.puts - $a.puts) / .write.total_ios), root_writes: ($b.roots - $a.roots)}' fio.json
    done

    nbdfuse fuse "$uri" &
    eventually test -s fuse/nbd
    device=$(losetup --direct-io=on --find --show fuse/nbd)
    mkfs.ext4 -qF -E lazy_itable_init=0 "$device"
    mount "$device" disk
    install -d -o postgres "$PGDATA"
    postgres initdb --no-sync --auth trust >/dev/null
    postgres pg_ctl start -l "$PGDATA/log" -o "-h '' -k $PGHOST" >/dev/null
    postgres pgbench --initialize --scale 4 --quiet 2>/dev/null
    postgres psql -qc CHECKPOINT
    before=$(counts)
    tps=$(postgres pgbench --client 4 --no-vacuum --time "$DURATION" | awk '$1 == "tps" { print $3 }')
    jq -cn "{row: \"$row\", transactions_per_s: $tps, puts_per_transaction: (($(counts).puts - $before.puts) / $tps / $DURATION)}"
    postgres pg_ctl stop -m immediate >/dev/null
    umount disk
    losetup --detach "$device"
    eventually umount fuse
    kill -KILL "$(<g1/pid)"
    eventually exits 1 kill -0 "$(<g1/pid)"
    rm -r g1
}

need_ceph() { [[ -d ceph ]] || start_ceph 1 >&2; }

check_local() { measure local local; }
check_own() { measure own store '' "$S3_ENDPOINT/test-bucket"; }
check_root() { measure root store $'[journal]\nenabled = false'; }

check_throttled() {
    s3_set one_write_per_second=1
    measure throttled store
    s3_set one_write_per_second=0
}

check_fast() {
    (s3server second 9001 --bind 192.0.2.254 --profile instant --set delay_ms=5 >/dev/null &)
    eventually curl -fsS "$FAST/test-control/faults"
    measure fast store "[journal]
url = '$BUCKET/journal'
endpoint = '$FAST'" "$FAST/test-bucket"
}

check_ceph() {
    need_ceph
    ceph_admin ceph osd pool create journal
    measure ceph ceph "[ceph]
conf = '$WORK/ceph/ceph.conf'
user = 'admin'
pool = 'journal'"
}

check_rgw() {
    need_ceph
    start_rgw 7480 >&2
    ceph_admin radosgw-admin user create --uid bench --display-name bench --access-key "$AWS_ACCESS_KEY_ID" --secret "$AWS_SECRET_ACCESS_KEY" >/dev/null
    eventually signed -X PUT "$RGW/journal"
    measure rgw store "[journal]
url = 's3://journal/vms'
endpoint = '$RGW'" "$RGW/journal"
}

chmod go+x .
mkdir fuse disk second
start_s3
STEPS="$*" run_steps local root own throttled fast ceph rgw
