#!/usr/bin/env bash
# A newly initialized GlideFS server protects its API, and serves bursts on a store that allows one write a second per key.
# shellcheck source=tests/e2e/scenarios/server.sh
. "$(dirname "$0")/server.sh"
API=http://127.0.0.1:8080/api

step 'init protects the API, and the CLI finds the token'
glidefs init
start_server
prints 600 stat -c %a glidefs.toml.token
refuses 401 curl -fsS "$API/exports"
curl -fsS -H "Authorization: Bearer $(<glidefs.toml.token)" "$API/exports"
chown nobody glidefs.toml
refuses 'requires a token' glidefs export list
stop_server

step 'a server without a token warns, and refuses a rebound name'
start_store
curl -fsS -X POST 'http://127.0.0.1:9000/test-control/faults?one_write_per_second=1'
configure 'servers.api.allowed_hosts = ["proxy.example"]'
glidefs check 2>&1 | grep 'the API has no token'
curl -fsS -X POST 'http://127.0.0.1:9000/test-control/faults?denies_deletes=1'
glidefs check 2>&1 | grep 'cannot delete objects'
curl -fsS -X POST 'http://127.0.0.1:9000/test-control/faults?denies_deletes=0'
start_server
grep 'the API has no token' "$LOG"
for host in localhost:8080 '[::1]' node Proxy.example:443; do curl -fsS -H "Host: $host" "$API/exports"; done
refuses 403 curl -fsS -H 'Host: rebound.example:8080' "$API/exports"

step 'bursts succeed despite the throttling'
# burst METHOD SUFFIX BODY
burst() { curl -sS -Z --parallel-immediate --parallel-max 200 -X "$1" -d "$3" -o 'response-#1' -w '%{http_code}\n' "$API/exports/vm[1-200]$2" | sort -u; }
prints 200 burst PUT '' '{"size_gb": 1}'
prints 200 burst POST /promote '{"generation": 1}'
claims='{"exports": [{"name": "vm1", "generation": 1}, {"name": "vm2", "generation": 2}, {"name": "absent", "generation": 1}]}'
eventually prints '["confirmed","fenced","unknown"]' curl -fsS -d "$claims" "$API/confirm"
prints 200 burst POST /snapshots '{"name": "first"}'
glidefs gc usage vm1 | grep 'snapshot first'
prints 200 burst DELETE '?purge=true' ''

step 'a repair reports the lost sync and keeps the rest'
stop_server
rm -r cache
STORE='' AWS='' configure ''
start_server
glidefs export create db 1
for size in MIB 4096; do
    nbd db "h.pwrite(data[-$size:], 0)"
    glidefs export drain db
done
glidefs export delete db
# Otherwise the repair heals the volume from the cache.
stop_server
rm -r cache
start_server
glidefs backup "file://$WORK/copy"
find store/nbd/db/seg -type f -size -8k -delete
refuses 'is missing' glidefs backup "file://$WORK/copy"
[[ $(find copy/nbd/db/seg -type f | wc -l) == 2 ]] || fail 'the backup lost the only copy of an object'
refuses 'glidefs repair' glidefs verify db
glidefs repair db repaired | grep 'lost: 4.* from writes .* up to the last sync at'
nbd repaired 'assert h.pread(MIB, 0) == data and not h.is_read_only()'
refuses 'already exists' glidefs repair db repaired
stop_server
