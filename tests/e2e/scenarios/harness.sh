#!/usr/bin/env bash
# The scenarios' own tools: negative checks can fail, a panic fails a scenario, its logs are kept, and the store has latency.
# shellcheck disable=SC2016 # The inner scenarios expand these variables.
# shellcheck source=tests/e2e/scenarios/cluster.sh
. "$(dirname "$0")/cluster.sh"
KEPT=$WORK/kept

# scenario SCRIPT
scenario() {
    printf '%s\n' '. "$SCENARIOS/cluster.sh"' "$1" >inner.sh
    TEST_LOGS=$KEPT bash "$WORK/inner.sh"
}

step 'negative checks'
refuses 'name the failure' refuses '' false
refuses 'true succeeded' refuses text true
refuses "lacks 'denied'" refuses denied no-such-command
refuses 'exited with 2' exits 1 grep -r secret no-such-path
for check in lacks differs; do
    refuses 'false failed' "$check" 1 false
    refuses "printed '1'" "$check" 1 echo 1
done
refuses "printed 'null'" differs 1 echo null
fails_first() { false; true; }
refuses 'timed out: fails_first' scenario "$(declare -f fails_first); PATIENCE=0 eventually fails_first"

step 'only a failed scenario keeps its logs'
rm -r "$KEPT"
scenario 'echo started >daemon.log'
test ! -e "$KEPT"
refuses "The logs are in $KEPT/inner." scenario 'mkdir -p n1/logs; echo started >n1/logs/web.log; false'
prints started cat "$KEPT"/inner.*/n1/logs/web.log
refuses 'The logs are in' scenario 'kill -TERM $$; sleep 1'

step 'a panic fails a scenario whose checks pass'
# Printing to a full device panics.
refuses 'a program panicked' scenario 'mkdir n1; exits 101 s3server objects >/dev/full 2>n1/daemon.log'
rm -r "$KEPT"

step 'a node uses the cloud profile'
STORE_PROFILE='' start_cluster 1
json_matches '.requests >= (.longest_chain | length) and any(.longest_chain[]; . == "PUT store/nbd/data/root")' \
    s3_trace nbd/data/ blixard volume create data --size 1G
s3() {
    curl -fsS --aws-sigv4 aws:amz:us-east-1:s3 --user "$AWS_ACCESS_KEY_ID:$AWS_SECRET_ACCESS_KEY" \
        -H 'x-amz-content-sha256: UNSIGNED-PAYLOAD' -X PUT -d body "$@"
}
key=$S3_ENDPOINT/${BUCKET#s3://}/key
json_matches '. > 0.06' s3 -w '%{time_total}' "$key"
for unusable in "$key/below" "$key-directory/"; do refuses 'error: 400' s3 "$unusable"; done
s3 -X GET -i -H 'If-None-Match: *' "$key" | prints 2 grep -cE '^(HTTP/1.1 304|etag:)'

step 'a write takes effect although its client has left'
s3_set delay_ms=2000
refuses 'timed out' s3 --max-time 1 "$key-late"
eventually prints body cat key-late
s3_set delay_ms=0

step 'a rate limit'
s3_set one_write_per_second=1
refuses 'error: 429' s3 --fail-early "$key"{,,,,}

step 'a node names the reason why its GlideFS cannot start'
STORE_URL=s3://absent/store add_host 2
refuses NoSuchBucket on 2 blixard cluster init -c n2.toml
