#!/usr/bin/env bash
# Bugs that users have reported for other sandbox services and image builders, tried on one node with the template `minimal`.
# Every check runs, even after one has failed. STEPS selects among them.
# Needs `scripts/install-test-tools e2b e2b-cli`. sandbox-reports.py has the client.
# shellcheck source=tests/e2e/scenarios/cluster.sh
. "$(dirname "$0")/cluster.sh"
unset "${!E2B_@}"
export PIP_NO_INDEX=1 PIP_FIND_LINKS="$BIN/../wheels"
# The scenario's own address, which is public as far as an egress policy is concerned.
export PUBLIC_ADDRESS=198.51.100.1
NODE_CONFIG='api.sandboxes = { listen = "192.0.2.1:3000", volume_gb = 1 }'

# sdk FUNCTION ARGUMENT...: calls a function of sandbox-reports.py.
sdk() { PYTHONPATH="$BIN/../e2b/python" timeout 600 /usr/bin/python3 -B "$SCENARIOS/sandbox-reports.py" "$@"; }
# Without a terminal, and without its check for updates.
e2b() { HOME=$WORK CI=1 NO_UPDATE_NOTIFIER=1 NO_COLOR=1 timeout 180 "$BIN/../e2b/cli/node_modules/.bin/e2b" "$@"; }

# build OPTION...: builds the template `report` from the Dockerfile on stdin.
build() {
    mkdir -p context
    cat >context/Dockerfile
    blixard image build report context "$@"
}

setup() {
    local variables
    ip address add "$PUBLIC_ADDRESS/32" dev lo
    start_cluster 1
    ip -n n1 route add default via 192.0.2.254
    blixard cluster settings --memory-overcommit 300 --vcpus-per-cpu 50 >/dev/null
    step 'the template'
    variables=$(blixard sandbox env --template minimal)
    eval "$variables"
}

# kubernetes-sigs/agent-sandbox#764: just after a template changed, the pool still handed out its previous version.
check_template_update() { sdk template_update; }
# kubernetes-sigs/agent-sandbox#418: under concurrent claims, one sandbox got two pooled instances, and one of them leaked.
check_concurrent_creates() { sdk concurrent_creates; }
# kubernetes-sigs/agent-sandbox#1044: a sandbox's network policy did not apply to an instance from the pool.
check_spare_policy() { sdk spare_policy; }
# kubernetes-sigs/agent-sandbox#519: a claim hung after it took a pooled sandbox whose instance was missing.
check_dead_spare() { sdk dead_spare; }
# e2b-dev/infra#2593: some sandboxes started without their volume, and with a mount point that belonged to root.
check_volume_mount() { sdk volume_mount; }

# e2b-dev/E2B#930: `sandbox logs --follow` showed no new entries, and then did not stop when the sandbox was killed.
check_follow_logs() {
    local box follower
    box=$(sdk print_new_sandbox)
    e2b sandbox logs "$box" --follow --format json &>follow.log &
    follower=$!
    eventually grep -q logger follow.log
    e2b sandbox exec "$box" 'echo followed'
    eventually grep -q 'exited with status 0' follow.log
    e2b sandbox kill "$box"
    wait "$follower" || fail "the CLI exited with status $?: $(tail -n 20 follow.log)"
    prints 1 grep -c 'echo followed' follow.log
}

# GoogleContainerTools/kaniko#915: copying a library's symlink from an earlier stage did not copy the library.
check_stage_symlink() {
    build <<'END'
FROM sandbox AS build
RUN mkdir /libs && echo code >/libs/libz-1.3.so && ln -s libz-1.3.so /libs/libz.so.1 && ln -s libs /alias
FROM sandbox
COPY --from=build /alias/libz.so.1 /named/
RUN grep code /named/libz.so.1
COPY --from=build /libs/libz.so.* /matched/
RUN grep code /matched/libz.so.1
END
}

# GoogleContainerTools/kaniko#3069: a pattern without matches failed the build, though Dockerfiles use one for an optional file.
check_optional_copy() {
    build <<'END'
FROM sandbox AS build
RUN mkdir /out && touch /out/package.json
FROM sandbox
COPY --from=build /out/package.json /out/yarn.lock* /app/
RUN test "$(ls /app)" = package.json
END
}

# GoogleContainerTools/kaniko#346: a new ENTRYPOINT got the inherited CMD as its arguments.
check_stage_entrypoint() {
    build --ready 'test -s /argument-count' <<'END'
FROM sandbox AS parent
CMD ["inherited"]
FROM parent
ENTRYPOINT ["sh", "-c", "echo $# >/argument-count", "sh"]
END
    prints 0 sdk print_file /argument-count
}

# run_all_steps NAME...: like run_steps, but continues after a failure.
run_all_steps() {
    local check status failed=()
    for check in ${STEPS:-$*}; do
        step "$check"
        # As a condition, the check would continue after a failed command.
        set +e
        (set -e && "check_$check")
        status=$?
        set -e
        ((status == 0)) || failed+=("$check")
        sdk clean_up || failed+=("$check(clean_up)")
    done
    ((${#failed[@]} == 0)) || fail "these checks failed: ${failed[*]}"
    step passed
}

setup
run_all_steps template_update concurrent_creates spare_policy dead_spare volume_mount follow_logs stage_symlink optional_copy stage_entrypoint
