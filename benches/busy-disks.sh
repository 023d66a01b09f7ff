#!/usr/bin/env bash
# Measures one server whose exports each write 16 KiB every 4 s, on an encrypted store with cloud latency.
#
# Run as root: BIN=target/release bash benches/busy-disks.sh [--exports N] [--seconds S] [--json] [PHASE...]
# `--help` lists the phases. The store is in memory: 1.5 GB, plus 250 MB a minute for each 1,000 exports.
# SETTINGS adds lines with dotted keys to glidefs.toml.
# shellcheck source=tests/e2e/scenarios/server.sh
. "$(dirname "$0")/../tests/e2e/scenarios/server.sh"

ulimit -n "$(ulimit -Hn)"
mkdir s3
mount -t tmpfs -o size=75% tmpfs s3
start_store
CACHE_SIZE=10 configure 'storage.encryption_password = "busy disks benchmark"
servers.nbd.auto_create_size_gb = 1'
echo "${SETTINGS:-}" >>glidefs.toml
sed -i '/^storage.compression/d' glidefs.toml # Restores the default.
python3 -u "$SOURCE/benches/busy-disks.py" "$@"
