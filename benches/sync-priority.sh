#!/usr/bin/env bash
# Measures NBD clients during a sync, beside `nbdkit file`, for each glidefs binary in turn.
#
# Run as root: BIN=target/release bash benches/sync-priority.sh [GLIDEFS...]
# PARTS selects among these, and defaults to the first:
#   table         each of ROWS on a new server, for RUN_S seconds from the start of the sync of a 1 GiB fill
#   lag           the age of unpublished data under a 20 MB/s writer for LAG_S seconds, then a drain, with every core busy
#   bulk          BULK_GIB of sequential writes and a flush, beside `qemu-nbd --cache=none`
#   regressions   each of IDLE_ROWS with no sync and a warm cache; for the SSD, see `glidefs-bench --only "beside the disk"`
# The row `overwrite` is `seq-write` with `qemu-nbd --cache=none` as its control.
# UPLOADS is `crc64` for a store that verifies that checksum, `sha256` for one that does not, or `https`, through nginx.
# Figures are medians of ROUNDS rounds, and ratios are taken within a round. No GlideFS server exists while the control runs.
# `outlasted` counts the rounds in which the fill's sync was still running at the end. Lower RUN_S if a short row has too few.
# CPU time is per request, and includes the sync's work in the window.
# shellcheck source=tests/e2e/scenarios/faults.sh
. "$(dirname "$0")/../tests/e2e/scenarios/faults.sh"
shopt -s inherit_errexit
export LC_ALL=C GLIDEFS_API=http://127.0.0.1:8080
ROUNDS=${ROUNDS:-3} RUN_S=${RUN_S:-2} LAG_S=${LAG_S:-60} BULK_GIB=${BULK_GIB:-8} UPLOADS=${UPLOADS:-crc64}
declare -A LOADS=(
    [read]='--rw=randread --iodepth=64'
    [mix]='--rw=randrw --rwmixread=70 --iodepth=64'
    [seq-write]='--rw=write --bs=1M --iodepth=8'
    [overwrite]='--rw=write --bs=1M --iodepth=8'
    [p99-read]='--rw=randread'
    [p99-write]='--rw=randwrite'
    [write]='--rw=randwrite --iodepth=64'
    [seq-read]='--rw=read --bs=1M --iodepth=8'
    [flush]='--rw=randwrite --fsync=1'
    [flush-16]='--rw=randwrite --fsync=1 --numjobs=16 --thread --group_reporting'
    [sustained]='--rw=randwrite --iodepth=64 --runtime=40'
    [warm-read]='--rw=randread --iodepth=32'
)

bench_table() {
    local row
    for row in ${ROWS:-read mix seq-write overwrite p99-read p99-write write seq-read flush sustained}; do compare "$row" wait_for_sync; done
}

bench_regressions() {
    local row
    for row in ${IDLE_ROWS:-warm-read p99-write flush flush-16}; do compare "$row" drain_and_warm; done
}

bench_bulk() {
    local round index control before options=(--rw=write --bs=1M --iodepth=8 --size="${BULK_GIB}G" --end_fsync=1 --refill_buffers --buffer_compress_percentage=50)
    for ((round = 0; round < ROUNDS; round++)); do
        start_direct "$BULK_GIB"
        run_fio direct "${options[@]}"
        control=$(<job.json)
        echo "bulk: qemu-nbd, CPU us: $(server=$(<direct.pid) cpu_us | jq "(.process / $BULK_GIB / 1024) | round")"
        stop_direct
        for index in "${!binaries[@]}"; do
            SIZE_GIB=$BULK_GIB start_server "${binaries[index]}"
            before=$(cpu_us)
            run_fio glidefs "${options[@]}"
            echo "[$(<job.json), $control, $before, $(cpu_us), $(metric syncs_total)]" >>"bulk.$index"
            stop_server
        done
    done
    for index in "${!binaries[@]}"; do report bulk "${binaries[index]}" <"bulk.$index"; done
}

bench_lag() {
    local binary core spinners writer started
    for binary in "${binaries[@]}"; do
        start_server "$binary"
        spinners=()
        for ((core = 0; core < $(nproc); core++)); do
            timeout $((LAG_S + 300)) sha256sum /dev/zero &
            spinners+=($!)
        done
        run_fio glidefs --rw=write --bs=64k --rate=20000000 --refill_buffers --time_based --runtime="$LAG_S" &
        writer=$!
        while [[ -d /proc/$writer ]]; do metric dirty_age_seconds && sleep 0.2; done >ages
        wait "$writer"
        started=${EPOCHREALTIME/./}
        drain
        printf 'lag: drain %d ms, maximum age %.1f s at %.1f MB/s  %s\n' $(((${EPOCHREALTIME/./} - started) / 1000)) \
            "$(jq -s max ages)" "$(jq '.write.bw_bytes / 1e6' job.json)" "$binary"
        kill "${spinners[@]}"
        stop_server
    done
}

# compare ROW PREPARATION: the order of the binaries rotates with each round.
compare() {
    local round turn index control before
    rm -f "$1".*
    for ((round = 0; round < ROUNDS; round++)); do
        if [[ $1 == overwrite ]]; then
            start_direct 1
            fill_export direct
            run_load direct "$1"
            stop_direct
        else
            run_load control "$1"
        fi
        control=$(<job.json)
        for turn in "${!binaries[@]}"; do
            index=$(((turn + round) % ${#binaries[@]}))
            start_server "${binaries[index]}"
            fill_export glidefs
            "$2"
            before=$(cpu_us)
            run_load glidefs "$1"
            echo "[$(<job.json), $control, $before, $(cpu_us), $(metric syncs_total)]" >>"$1.$index"
            stop_server
        done
    done
    for index in "${!binaries[@]}"; do report "$1" "${binaries[index]}" <"$1.$index"; done
}

# report ROW BINARY
report() {
    jq -rs --arg row "$1" --arg binary "$2" '
        def is_latency: $row | startswith("p99");
        def figure: [.read, .write | if is_latency then (.lat_ns.percentile."99.000000" // 0) / 1000 else .iops end] | add;
        def rounded: . * 100 | round / 100;
        def median(f): map(f) | sort[length / 2 | floor] | rounded;
        def ratio: (.[0] | figure) / (.[1] | figure) | rounded;
        def cpu($of): median((.[3][$of] - .[2][$of]) / (.[0] | .read.total_ios + .write.total_ios));
        "\($row): \(median(ratio))x \(map(ratio)), \(median(.[0] | figure) | round) / \(median(.[1] | figure) | round)"
        + " \(if is_latency then "us" else "IOPS" end), CPU us: shard \(cpu("shard")), process \(cpu("process"))"
        + ", outlasted \(map(select(.[4] == 0)) | length)/\(length)  \($binary)"'
}

# start_direct GIB
start_direct() {
    truncate -s "$1G" direct.img
    qemu-nbd --fork --persistent --pid-file="$WORK/direct.pid" --format=raw --cache=none --export-name=bench --socket="$WORK/direct.sock" direct.img
}

stop_direct() {
    kill "$(<direct.pid)"
    rm direct.img
}

start_server() {
    sync -f .
    "$1" run -c glidefs.toml >glidefs.log 2>&1 &
    server=$!
    (PATIENCE=15 eventually glidefs export create bench "${SIZE_GIB:-1}") || fail "$(tail glidefs.log)"
}

stop_server() {
    { kill -KILL "$server" && wait "$server"; } 2>/dev/null || true
    # The S3 server may still be writing the last upload.
    sleep 0.3
    eventually rm -rf cache store
    sync -f .
}

# The dirty limit can start the sync before the delay does.
wait_for_sync() {
    for _ in {1..400}; do
        if metric '(dirty_age_seconds|packed_bytes_total)' | awk '$1 >= 8 { found = 1 } END { exit !found }'; then
            prints 0 metric syncs_total
            return
        fi
        sleep 0.05
    done
    fail "no sync started"
}

# run_fio TARGET OPTION...: writes job.json.
run_fio() {
    timeout $((LAG_S + 300)) fio --output-format=json --output=fio.json --name=bench --size=1G --randrepeat=0 --lat_percentiles=1 \
        --ioengine=nbd --uri="nbd+unix:///bench?socket=$1.sock" "${@:2}" >/dev/null
    sed -n '/^{/,$p' fio.json | jq -c '.jobs[0]' >job.json
}

# run_load TARGET ROW
run_load() {
    local options
    read -ra options <<<"${LOADS[$2]:?unknown row}"
    run_fio "$1" --bs=4k --time_based --norandommap --runtime="$RUN_S" "${options[@]}"
}

cpu_us() {
    { cat "/proc/$server/stat" "/proc/$server"/task/*/stat 2>/dev/null || true; } | awk -v hz="$(getconf CLK_TCK)" '
        { us = ($14 + $15) * 1e6 / hz } NR == 1 { process = us } $2 ~ /^\(shard-/ { shard += us }
        END { printf "{\"shard\": %.0f, \"process\": %.0f}", shard, process }'
}

fill_export() { run_fio "$1" --rw=write --bs=1M --iodepth=8 --end_fsync=1 --refill_buffers --buffer_compress_percentage=50; }
metric() { curl -fsS -m 30 "$GLIDEFS_API/metrics" | awk -v name="^glidefs_export_$1[{]" '$1 ~ name { print $2 + 0 }'; }
drain() { timeout 240 glidefs export drain bench >/dev/null; }

drain_and_warm() {
    drain
    sync -f .
    # At the memory limit, only a second read keeps a page in memory.
    run_fio glidefs --rw=read --bs=1M --iodepth=8 --loops=2
}

start_tls_proxy() {
    openssl req -x509 -newkey rsa:2048 -nodes -subj /CN=ca -keyout ca.key -out ca.pem 2>/dev/null
    openssl req -x509 -newkey rsa:2048 -nodes -subj /CN=store -addext subjectAltName=IP:192.0.2.254 \
        -addext basicConstraints=CA:FALSE -CA ca.pem -CAkey ca.key -keyout store.key -out store.pem 2>/dev/null
    cat >nginx.conf <<END
daemon off; user root; pid $WORK/nginx.pid; events {}
http {
    access_log off; client_max_body_size 0; client_body_temp_path $WORK/body; proxy_temp_path $WORK/proxy;
    server {
        listen 192.0.2.254:9443 ssl; ssl_certificate $WORK/store.pem; ssl_certificate_key $WORK/store.key;
        location / { proxy_pass $S3_ENDPOINT; proxy_http_version 1.1; proxy_request_buffering off; proxy_set_header Host \$http_host; }
    }
}
END
    nginx -e stderr -c "$WORK/nginx.conf" &
    export AWS_ENDPOINT_URL=https://192.0.2.254:9443
    CLIENT="aws.ca_bundle = '$WORK/ca.pem'"
    eventually curl -s --cacert ca.pem "$AWS_ENDPOINT_URL"
}

paths=$(cd "$OLDPWD" && realpath -e "${@:-$BIN/glidefs}")
mapfile -t binaries <<<"$paths"
start_s3
case $UPLOADS in
    crc64) ;;
    # A checksum setting of the user's turns the probe for CRC64 off.
    sha256) CLIENT='aws.unsigned_payload = false' ;;
    https) start_tls_proxy ;;
    *) fail 'UPLOADS must be crc64, sha256 or https' ;;
esac
cat >glidefs.toml <<END
cache = { dir = "$WORK/cache", disk_size_gb = 16 }
storage.url = "$STORE_URL"
storage.encryption_password = "a password for tests"
${CLIENT:-}
servers.api.address = "127.0.0.1:8080"
servers.nbd.unix_socket = "$WORK/glidefs.sock"
END
truncate -s 1G control.img
nbdkit --unix "$WORK/control.sock" file control.img
fill_export control
for part in ${PARTS:-table}; do
    step "$part"
    "bench_$part"
done
