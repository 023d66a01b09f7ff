#!/usr/bin/env bash
# PostgreSQL commits in a guest while its node is killed and the node's cache is deleted. A client outside the cluster
# records each acknowledged commit. STEPS selects among:
#   replicated   ROUNDS failovers (default 20) lose no commit; in every third, one of three OSDs dies under load
#   local        the control: the `glidefs` class loses commits within three failovers
# The argument `wal` needs no Ceph. With the WAL on a second `glidefs` disk, the database is consistent after each of ROUNDS
# failovers (default 10).
# The argument `backup` needs none either. A backup of the class `durable` during pgbench survives the cluster and its store.
# shellcheck source=tests/e2e/scenarios/cluster.sh
. "$(dirname "$0")/cluster.sh"
# shellcheck source=tests/e2e/scenarios/ceph.sh
. "$SCENARIOS/ceph.sh"
# shellcheck source=tests/e2e/scenarios/oci.sh
. "$SCENARIOS/oci.sh"
CHECKS=(replicated local)
[[ ${1:-} != wal ]] || CHECKS=(wal) ROUNDS=${ROUNDS:-10}
[[ ${1:-} != backup ]] || CHECKS=(backup)
ROUNDS=${ROUNDS:-20} PATIENCE=${PATIENCE:-600}
NODE_CONFIG='raft = { heartbeat_ms = 300, election_min_ms = 1500, election_max_ms = 3000 }'
POSTGRES=$(dirname "$(printf '%s\n' /usr/lib/postgresql/*/bin/postgres | sort -V | tail -n 1)")
export LC_ALL=C PGUSER=postgres PGHOST=192.0.2.1 PGPORT=5432 PGCONNECT_TIMEOUT=10

setup() {
    build_image
    [[ ${CHECKS[0]} != replicated ]] || start_ceph 3
    if [[ ${CHECKS[0]} == backup ]]; then start_cluster 1; else start_cluster 3; fi
    [[ ${CHECKS[0]} != replicated ]] || connect_ceph --user admin
    blixard image import postgres oci-archive:postgres.tar
}

# initdb is slow under emulation, so it runs on the host.
build_image() {
    local version=${POSTGRES%/bin}
    add_programs "$POSTGRES/postgres"
    mkdir -p "rootfs$POSTGRES" "rootfs$version/lib"
    mv rootfs/bin/postgres "rootfs$POSTGRES"
    cp -r --parents "${version/lib/share}/timezonesets" "${version/lib/share}"/extension/amcheck* "$version/lib/amcheck.so" rootfs
    install -d -o nobody /run/data
    env -C / setpriv --reuid nobody "$POSTGRES/initdb" --no-sync --auth trust --username postgres --wal-segsize 1 \
        --data-checksums /run/data >/dev/null
    mv /run/data rootfs
    echo 'host all postgres all trust' >rootfs/data/pg_hba.conf
    cat >rootfs/data/postgresql.conf <<END
listen_addresses = '0.0.0.0'
unix_socket_directories = ''
shared_buffers = 16MB
jit = off
recovery_init_sync_method = syncfs
END
    chown -R 1000:1000 rootfs/data
    # After a reboot, the old PID may belong to another process.
    add_script start <<<"rm -f /data/postmaster.pid; exec $POSTGRES/postgres -D /data"
    pack_image postgres.tar --config.entrypoint /bin/start --config.user web
}

check_replicated() {
    local round osd
    create_database replicated
    for ((round = 1; round <= ROUNDS; round++)); do
        osd=
        ((round % 3 != 2)) || osd=$((round / 3 % 3))
        fail_over "$round" "$osd"
        ((lost == 0)) || fail "$lost acknowledged commits were lost"
    done
    step "$(cat n?/glidefs.log | grep -c 'replayed the journal') takeovers replayed the journal"
    grep -q 'replayed the journal' n?/glidefs.log
    delete_database
}

check_local() {
    local round
    create_database glidefs
    for round in 1 2 3; do
        fail_over "$round" ''
        ((lost == 0)) || break
    done
    ((lost > 0)) || fail 'local durability lost no commit, so this test cannot detect a loss'
    delete_database
}

check_wal() {
    local round load transfers=0
    # The agent copies the directory's files to the new volume.
    create_database glidefs --disk wal:1G:/data/pg_wal
    guest "$vm" 'grep "^/dev/vd. /data/pg_wal " /proc/mounts'
    sql -c 'CREATE EXTENSION amcheck' -c 'CREATE TABLE accounts (id int PRIMARY KEY, balance int)' -c 'CREATE INDEX ON accounts (balance)' \
        -c 'INSERT INTO accounts SELECT generate_series(0, 4999), 0' -c 'CREATE TABLE transfers (id serial PRIMARY KEY)'
    blixard vm snapshot create "$vm" filled
    for ((round = 1; round <= ROUNDS; round++)); do
        print_transfers >transfers.sql
        PGHOST=192.0.2.$(field "$vm" 'node[1:]') sql -f transfers.sql 2>transfers.log &
        load=$!
        # Long enough for GlideFS to publish in the middle of the load.
        sleep $((10 + RANDOM % 5))
        kill -0 "$load" || fail "the transfers stopped early: $(<transfers.log)"
        fail_over "$round" ''
        wait "$load" || true
        "$POSTGRES/pg_amcheck" --heapallindexed --parent-check postgres
        prints '5000|0|t' sql -c 'SELECT count(*), sum(balance), sum(greatest(balance, 0)) = (SELECT count(*) FROM transfers) FROM accounts'
        transfers=$(sql -c 'SELECT count(*) FROM transfers')
        step "consistent, with $transfers transfers"
    done
    ((transfers > 0)) || fail 'no transfer was published, so this test cannot detect torn disks'
}

check_backup() {
    local load before
    create_database durable
    sql -c 'CREATE EXTENSION amcheck'
    "$POSTGRES/pgbench" --initialize --init-steps dtGp --quiet
    blixard backup create nightly --schedule '0 0 29 2 *' --copy-to "$BUCKET/second"
    "$POSTGRES/pgbench" --no-vacuum --client 4 --time 3600 2>pgbench.log &
    load=$!
    for _ in 1 2 3; do
        eventually json_matches ". > ${before:-0} + 20" sql -c 'SELECT count(*) FROM pgbench_history'
        before=$(sql -c 'SELECT count(*) FROM pgbench_history')
        blixard backup run nightly
    done
    kill -0 "$load" || fail "pgbench stopped early: $(<pgbench.log)"

    step "the cluster and its store are lost after $before commits"
    kill_node 1
    kill "$load" 2>/dev/null || true
    eventually rm -rf n1 store
    STORE_URL=$BUCKET/second add_host 2
    start_node 2
    PGHOST=192.0.2.2 BLIXARD_SOCKET="$WORK/n2/blixard.sock"
    blixard cluster restore
    has_commits "$before"

    step 'the last listed backup has them too'
    blixard vm delete "$vm"
    blixard backup restore "$vm"
    has_commits "$before"
}

# has_commits COUNT: the database is intact, and has at least that many whole pgbench transactions.
has_commits() {
    eventually sql -c 'SELECT 1'
    "$POSTGRES/pg_amcheck" --heapallindexed --parent-check postgres
    prints 't|t' sql -c "SELECT count(*) >= $1, sum(delta) = (SELECT sum(abalance) FROM pgbench_accounts) FROM pgbench_history"
}

# Each transfer goes from an even to an odd account. The checkpoints keep the data disk as busy as the WAL.
print_transfers() {
    seq 50000 | awk '{
        print "BEGIN; UPDATE accounts SET balance = balance - 1 WHERE id = " $1 * 74 % 5000 ";"
        print "UPDATE accounts SET balance = balance + 1 WHERE id = " $1 * 202 % 5000 + 1 ";"
        print "INSERT INTO transfers DEFAULT VALUES; COMMIT;" ($1 % 20 ? "" : " CHECKPOINT;")
    }'
}

# create_database CLASS [OPTION...]
create_database() {
    vm=$1
    : >acknowledged
    blixard vm create "$vm" --image postgres --memory 256 --disk "$vm:1G" --storage-class "$1" --port 5432:5432 "${@:2}"
    eventually sql -c 'CREATE TABLE IF NOT EXISTS commits (id bigint PRIMARY KEY)'
    # A snapshot publishes the empty table, so that the control loses only rows.
    blixard volume snapshot create "$vm" empty
}

delete_database() {
    blixard vm stop "$vm" --now
    blixard volume snapshot delete "$vm" empty
    blixard vm delete "$vm"
}

# fail_over ROUND OSD: sets `lost`. The OSD, if not empty, stays down until the database has recovered.
fail_over() {
    local node client
    node=$(field "$vm" node)
    node=${node#n}
    # Through the VM's own node, the connection ends with the VM.
    PGHOST=192.0.2.$node BLIXARD_SOCKET="$WORK/n$((node % 3 + 1))/blixard.sock"
    seq -f 'INSERT INTO commits VALUES (%.0f) RETURNING id;' "${1}000000" "${1}999999" | sql -f - >>acknowledged 2>client.log &
    client=$!
    await_commits
    if [[ $2 ]]; then
        kill_osd "$2"
        await_commits
    fi
    sleep "$((RANDOM % 3)).$((RANDOM % 10))"
    kill -0 "$client" || fail "the client stopped early: $(<client.log)"
    kill_node "$node"
    wait "$client" || true
    eventually prints '' ip netns pids "n$node"
    rm -r "n$node/cache"

    eventually json_matches ".node != \"n$node\" and .phase == \"running\"" blixard --json vm show "$vm"
    start_node "$node"
    eventually sql -c 'SELECT id FROM commits' -o recovered
    lost=$(comm -23 <(sort acknowledged) <(sort recovered) | wc -l)
    step "$vm, round $1: n$node destroyed${2:+ with OSD $2 down}, $lost of $(wc -l <acknowledged) commits lost"
    if [[ $2 ]]; then
        start_osd "$2"
        eventually ceph_matches '.pgmap.pgs_by_state | all(.state_name | startswith("active+clean"))' status
    fi
}

await_commits() { eventually awk -v wanted=$(($(wc -l <acknowledged) + 100)) 'END { exit NR < wanted }' acknowledged; }
sql() { timeout "$PATIENCE" "$POSTGRES/psql" -XqAt -v ON_ERROR_STOP=1 "$@"; }

setup
run_steps "${CHECKS[@]}"
