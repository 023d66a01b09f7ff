# shellcheck shell=bash
# The S3 endpoint of a scenario, at 192.0.2.254:9000. cluster.sh sources this file, and starts it for the first node.
# It is as slow as a cloud store. A scenario that sets STORE_PROFILE=instant must say why.

# The bucket is the working directory, so the objects of $BUCKET/store are the files in ./store.
BUCKET=s3://test-bucket
S3_ENDPOINT=http://192.0.2.254:9000

# Starts the endpoint, exports its credentials and makes new nodes use it.
start_s3() {
    mkdir /run/s3
    ln -s "$WORK" "/run/s3/${BUCKET#s3://}"
    # The subshell keeps the endpoint out of a plain `wait`.
    (s3server /run/s3 9000 --bind 192.0.2.254 --profile "${STORE_PROFILE:-cloud}" >/run/s3/keys.json 2>"$WORK/s3.log" &)
    eventually test -s /run/s3/keys.json
    AWS_ACCESS_KEY_ID=$(jq -r .access_key_id /run/s3/keys.json) AWS_SECRET_ACCESS_KEY=$(jq -r .secret_access_key /run/s3/keys.json)
    export AWS_ACCESS_KEY_ID AWS_SECRET_ACCESS_KEY AWS_REGION=us-east-1 AWS_ENDPOINT_URL=$S3_ENDPOINT AWS_ALLOW_HTTP=true
    export STORE_URL=$BUCKET/store
}

# cut_store [N]: node N, or every node, cannot reach the S3 endpoint.
cut_store() { nft "table ip outage { chain in { type filter hook input priority 0; ${1:+ip saddr 192.0.2.$1} tcp dport 9000 drop; }; }"; }
restore_store() { nft delete table ip outage; }

# s3_set NAME=NUMBER: changes an option of the running endpoint. `Faults` in tests/harness/src/s3.rs lists them.
s3_set() { curl -fsS -X POST "$S3_ENDPOINT/test-control/faults?$1" >/dev/null; }

# Prints the number of requests of each kind, as JSON.
s3_counts() { curl -fsS "$S3_ENDPOINT/test-control/faults"; }

# s3_trace TEXT COMMAND...: prints the command's `requests` and their `longest_chain`, as JSON.
# Only keys that contain the text count. `TEXT!OTHER` leaves out those that also contain OTHER.
s3_trace() {
    curl -fsS -X POST "$S3_ENDPOINT/test-control/trace?$1" >/dev/null &&
        "${@:2}" >&2 &&
        curl -fsS "$S3_ENDPOINT/test-control/trace"
}
