#!/usr/bin/env bash
# Sandboxes through the E2B SDKs in $BIN/../e2b (`scripts/test e2b`), and egress policies. sandboxes.py has the Python client.
# `long` adds a third node, templates, the code interpreter, TLS and faults. STEPS selects among the checks.
# shellcheck disable=SC2016 # The guests expand these variables.
# shellcheck source=tests/e2e/scenarios/faults.sh
. "$(dirname "$0")/faults.sh"
# shellcheck source=tests/e2e/scenarios/oci.sh
. "$SCENARIOS/oci.sh"
unset "${!E2B_@}"
export PIP_NO_INDEX=1 PIP_FIND_LINKS="$BIN/../wheels"
PLAIN_HTTP='{ listen = "0.0.0.0:3000" }'
NODE_CONFIG+=$'\n'"api.sandboxes = $PLAIN_HTTP"
NODES=2 CHECKS=(commands files port detach access egress lifecycle expiry full_cluster npm)
if [[ ${1:-} == long ]]; then
    NODES=3
    CHECKS+=(auto_pause volumes out_of_memory cli templates image_build stages mounts registry private_registry interpreter websocket tls migration restart vm_egress function_egress quota leader_change node_loss)
fi
# The scenario's own addresses, with the names one.test, *.two.test and private.test.
ONE=198.51.100.1 TWO=203.0.113.1 PRIVATE=10.99.0.1

# sdk FUNCTION ARGUMENT...: calls a function of sandboxes.py.
sdk() { PYTHONPATH="$BIN/../e2b/python" timeout 900 /usr/bin/python3 "$SCENARIOS/sandboxes.py" "$@"; }
# via N COMMAND...: the SDKs use node N.
via() { E2B_API_URL="http://192.0.2.$1:3000" E2B_SANDBOX_URL="http://192.0.2.$1:3000" "${@:2}"; }
another_node() { echo $(($1 % NODES + 1)); }
leader() { blixard --json nodes | jq -r '.[] | select(.role == "leads").name[1:]'; }

# log_in [OPTION...]: sets the SDKs' variables.
log_in() {
    local variables
    variables=$(blixard "$@" sandbox env)
    unset "${!E2B_@}"
    eval "$variables"
}

restart_daemon() {
    kill_daemon "$1"
    eventually start_node "$1"
    eventually is_healthy
}

# DNS, and an echo server on port 7.
start_servers() {
    local address resolver
    for address in $ONE $TWO $PRIVATE; do ip address add "$address/32" dev lo; done
    dnsmasq --no-daemon --conf-file=/dev/null --no-resolv --no-hosts --bind-interfaces --listen-address=192.0.2.254 --local=/test/ \
        --address=/{one.test/$ONE,two.test/$TWO,private.test/$PRIVATE,boxes.test/192.0.2.3} 2>dnsmasq.log &
    socat TCP-LISTEN:7,fork,reuseaddr PIPE 2>/dev/null &
    echo 'nameserver 192.0.2.254' >resolv.conf
    # With systemd-resolved, the file is a symlink into /run, which is private and empty here.
    resolver=$(realpath -m /etc/resolv.conf)
    [[ $resolver != /run/* ]] || install -D /dev/null "$resolver"
    mount --bind resolv.conf "$resolver"
}

setup() {
    local node
    start_servers
    start_cluster $NODES
    for node in $(seq $NODES); do
        ip -n "n$node" route add default via 192.0.2.254
        on "$node" socat TCP-LISTEN:7,fork,reuseaddr PIPE 2>/dev/null &
    done
    blixard cluster settings --memory-overcommit 300 --vcpus-per-cpu 50 >/dev/null
    ((NODES == 2)) || blixard network create app
    step 'the default template'
    # The scenario reaches no registry, so the small template stands in for Debian.
    log_in 2>notices
    grep 'get .minimal. instead' notices
    BOX=$(sdk create)
}

# remotely FUNCTION: calls it for the shared sandbox, through a node that does not run the sandbox.
remotely() { via "$(another_node "$(home "$BOX")")" sdk "$1" "$BOX"; }
check_commands() { remotely commands; }
check_files() { remotely files; }
check_port() { remotely port; }
check_websocket() { remotely websocket; }
check_migration() { sdk migration "$BOX"; }
check_lifecycle() { sdk lifecycle; }
check_auto_pause() { sdk auto_pause; }
check_templates() { sdk templates; }
check_out_of_memory() { sdk out_of_memory "$BOX"; }
check_interpreter() { sdk interpreter; }

check_npm() {
    # ES modules find packages relative to their own path.
    cp "$SCENARIOS/sandboxes.mjs" .
    ln -sf "$BIN/../e2b/node_modules" .
    timeout 300 node sandboxes.mjs
}

check_volumes() {
    blixard namespace create other
    sdk volumes "$(blixard token create other --role operator --namespace other)"
}

# Without a terminal, and without its check for updates.
e2b() { HOME=$WORK CI=1 NO_UPDATE_NOTIFIER=1 NO_COLOR=1 timeout 600 "$BIN/../e2b/cli/node_modules/.bin/e2b" "$@"; }

check_cli() {
    local box
    mkdir tool
    printf 'FROM sandbox\nRUN echo built >/built\n' >tool/Dockerfile
    (cd tool && e2b template create tool --memory-mb 512 --cpu-count 1)
    shows tool e2b template list
    box=$(e2b sandbox create tool --detach | grep -oE 's[0-9a-f]{24}' | head -n 1)
    shows "$box" e2b sandbox list
    shows tool e2b sandbox info "$box"
    prints built e2b sandbox exec "$box" cat /built
    exits 3 e2b sandbox exec "$box" 'exit 3'
    json_matches 'any(.logger == "cluster") and any(.message | contains("cat /built")) and any(.level == "error")' \
        jq -s . <(e2b sandbox logs "$box" --format json)
    eventually shows memUsed e2b sandbox metrics "$box" --format json
    e2b sandbox pause "$box"
    e2b sandbox resume "$box"
    e2b sandbox kill "$box"
    e2b template delete tool --yes
    lacks tool e2b template list
}

check_detach() {
    local pid status=0
    pid=$(blixard vm exec -d "$BOX" -- sh -c 'echo early; until rm /tmp/attached 2>/dev/null; do sleep 0.2; done; echo late; exit 7')
    blixard vm ps "$BOX" | grep -w "$pid"
    blixard vm attach "$BOX" "$pid" >attached &
    eventually prints early cat attached
    guest "$BOX" 'touch /tmp/attached'
    wait $! || status=$?
    ((status == 7)) || fail "attach exited with status $status"
    prints $'early\nlate' cat attached
    refuses 'command with PID 99999' blixard vm attach "$BOX" 99999
}

check_access() {
    blixard namespace create lab
    sdk access "$BOX" "$(blixard token create viewer --role viewer)" "$(blixard token create lab --role operator --namespace lab)"
    eventually shows sandboxes blixard audit
}

# probe HOST...: prints a script that lists the hosts whose echo server responds.
probe() { printf 'for host in %s; do echo $host | nc -w 5 $host 7 2>/dev/null & done; wait' "$*"; }

# reaches RUNNER NAME ALLOWED DENIED: the runner is `guest` or `invoke`, and the last two are lists of hosts.
reaches() {
    local reached
    reached=$("$1" "$2" "$(probe "$3" "$4")" | sort | xargs)
    [[ $reached == "$(xargs -n1 <<<"$3" | sort | xargs)" ]] || fail "$2 reached '$reached' instead of '$3'"
}

# cuts_connection VM COMMAND...: the command must cut an open connection to $ONE.
cuts_connection() {
    guest "$1" "echo before >/tmp/sent; tail -f /tmp/sent 2>/dev/null | nc $ONE 7 >/tmp/echoed 2>/dev/null &"
    eventually prints before guest "$1" 'cat /tmp/echoed'
    "${@:2}"
    prints before guest "$1" 'echo after >>/tmp/sent; sleep 2; killall -q tail nc || true; cat /tmp/echoed'
}

check_egress() {
    local box
    # In user-mode networking, 10.0.2.2 is the node's loopback address.
    reaches guest "$BOX" "$ONE a.two.test" "$PRIVATE private.test 192.0.2.1 192.0.2.2 10.0.2.2"
    box=$(sdk create '{"network": {"allow_out": ["198.51.100.0/24"], "deny_out": ["0.0.0.0/0"]}}')
    reaches guest "$box" $ONE "$TWO a.two.test"
    cuts_connection "$box" sdk call "$box" update_network '{"allow_out": ["*.two.test", "private.test"], "deny_out": ["0.0.0.0/0"]}'
    reaches guest "$box" a.two.test "$ONE one.test private.test"
    guest "$box" "nslookup a.two.test | grep -q $TWO"
    refuses "can't find one.test: NXDOMAIN" guest "$box" 'nslookup -type=a one.test'
    sdk call "$box" kill
}

check_vm_egress() {
    blixard vm create peer --image base --memory 128 --network app --no-wait -- nc -ll -p 7 -e cat
    blixard vm create client --image base --memory 128 --network app --deny all --allow one.test
    eventually guest peer 'netstat -ltn | grep :7'
    eventually guest client true
    reaches guest client 'one.test peer' "$TWO a.two.test $PRIVATE"
    cuts_connection client blixard vm egress client --deny 198.51.100.0/24 --deny private
    blixard vm migrate client
    reaches guest client 'a.two.test peer' "$ONE $PRIVATE"
    blixard vm egress client --deny '*.two.test' --deny private --allow $PRIVATE
    reaches guest client "one.test $PRIVATE" a.two.test
    blixard vm egress client --clear
    reaches guest client "$ONE a.two.test private.test" ''
    refuses 'invalid destination' blixard vm egress client --deny 10.0.0.0/33
    blixard vm delete client --purge
    blixard vm delete peer --purge
}

# invoke FUNCTION SCRIPT
invoke() { blixard fn invoke "$1" --data "$(jq -n --arg script "$2" '{$script}')" | jq -r .output; }

check_function_egress() {
    local network
    printf 'import subprocess\ndef handler(event, context): return {"output": subprocess.getoutput(event["script"])}\n' >app.py
    for network in '' app; do
        blixard fn deploy "probe$network" app.py --timeout 60 ${network:+--network "$network"} --deny all --allow one.test
        reaches invoke "probe$network" one.test "$TWO a.two.test $PRIVATE"
        blixard fn update "probe$network" --deny all --allow 203.0.113.0/24
        eventually reaches invoke "probe$network" $TWO "$ONE one.test"
        blixard fn delete "probe$network"
    done
}

# traces ID: prints a sandbox's records, volumes, processes and directories.
traces() {
    local everything
    everything=$(blixard vm list && blixard volume list && ps -ww -eo args && find n? -maxdepth 2 -path '*/vms/*' &&
        glidefs_of 1 export list --all --json | jq -r '.[] | select(.role != "deleted").name') || return
    grep -F "$1" <<<"$everything" || true
}

check_expiry() {
    local box
    box=$(sdk create)
    shows qemu traces "$box"
    sdk call "$box" set_timeout 1
    eventually prints '' traces "$box"
    refuses NotFound sdk call "$box" get_info
}

check_full_cluster() {
    local started
    sdk leave_state "$BOX"
    sdk call "$BOX" pause
    fill_cluster
    started=$SECONDS
    refuses 'the cluster is full' sdk connect "$BOX"
    refuses 'the cluster is full' sdk create
    ((SECONDS - started < 30)) || fail "two refusals took $((SECONDS - started)) s"
    sdk is_paused "$BOX"
    prints suspended field "$BOX" wanted
    blixard cluster settings --vcpus-per-cpu 50 >/dev/null
    sdk verify_state "$BOX"
    seq -f filler-%g $NODES | xargs -n1 -P0 blixard vm delete --purge
}

# Reserves every CPU of every node.
fill_cluster() {
    import_halt_image
    seq -f filler-%g $NODES | xargs -n1 -P0 blixard vm create --image halt --memory 32 --cpus "$(nproc)" --label is=filler --apart is=filler
    blixard cluster settings --vcpus-per-cpu 1 >/dev/null
}

check_leader_change() {
    local box node
    box=$(sdk create) node=$(leader)
    [[ $(home "$box") != "$node" ]] || blixard vm migrate "$box"
    [[ $(home "$BOX") != "$node" ]] || blixard vm migrate "$BOX"
    sdk call "$box" set_timeout 10
    kill_daemon "$node"
    ask "$(another_node "$node")"
    eventually json_matches "all(.name != \"$box\")" blixard --json vm list
    eventually start_node "$node"
    ask 1
    eventually is_healthy
    eventually prints '' traces "$box"
}

check_restart() {
    sdk leave_state "$BOX"
    restart_daemon "$(home "$BOX")"
    sdk verify_state "$BOX"
}

# Must be last.
check_node_loss() {
    local node survivor
    node=$(home "$BOX") survivor=$(another_node "$node")
    sdk leave_state "$BOX"
    sdk call "$BOX" pause
    power_off "$node"
    findmnt -ln -o TARGET | { grep -F "$WORK/n$node/" || true; } | xargs -r umount -l
    rm -rf "n$node"
    ask "$survivor"
    eventually json_matches "any(.name == \"n$node\" and .is_lost)" blixard --json nodes
    via "$survivor" sdk verify_state "$BOX"
}

check_image_build() {
    local box build=(blixard image build site site --ready 'curl -fs 127.0.0.1:8000')
    mkdir site
    echo hello >site/index.html
    cat >site/Dockerfile <<'END'
FROM sandbox
ARG VERSION=0
WORKDIR /srv
COPY index.html .
RUN echo $VERSION >>index.html
VOLUME /uploads
CMD ["httpd", "-f", "-p", "8000"]
END
    "${build[@]}" --build-arg VERSION=1
    "${build[@]}" --build-arg VERSION=1 2>&1 | grep CACHED
    "${build[@]}" --build-arg VERSION=2
    box=$(sdk create '{"template": "site"}')
    prints $'hello\n2' guest "$box" 'curl -fsS 127.0.0.1:8000'
    sdk call "$box" kill
    blixard vm create web --image site --memory 256
    eventually prints $'hello\n2' guest web 'curl -fsS 127.0.0.1:8000'
    refuses /uploads blixard vm update web --image sandbox --restart
    blixard vm delete web --purge
    "${build[@]}" --no-cache 2>&1 | exits 1 grep CACHED
    printf 'FROM sandbox\nRUN expr 6000 + 42; false\n' >site/Broken
    refuses 6042 blixard image build broken site -f site/Broken
}

check_stages() {
    local box build=(blixard image build staged staged)
    mkdir staged
    echo source >staged/input
    touch -d @1500000000 staged/input
    cat >staged/Dockerfile <<'END'
FROM sandbox AS tools
WORKDIR /src
FROM tools AS unused
RUN false
FROM tools AS build
COPY input .
RUN mkdir -p /out/lib && cp -p input /out/lib/kept && cat /proc/sys/kernel/random/uuid >/out/id && chown 1234:5 /out/id && ln -s out/id /link
FROM sandbox
COPY --from=build /out /app
COPY --from=build --chown=user /link /src/inp* /copies/
END
    "${build[@]}"
    "${build[@]}" 2>&1 | grep CACHED
    box=$(sdk create '{"template": "staged"}')
    prints '1500000000 1234:5 1000 1500000000' guest "$box" \
        'cmp /app/id /copies/link; test ! -e /src -a ! -L /copies/link; echo $(stat -c %Y /app/lib/kept; stat -c %u:%g /app/id; stat -c "%u %Y" /copies/input)'
    sdk call "$box" kill
    printf 'FROM sandbox\nCOPY --from=sandbox /missing /\n' >staged/Broken
    refuses 'the stage has no /missing' "${build[@]}" -f staged/Broken
}

check_mounts() {
    local template build=(blixard --json image build mounted mounted --build-arg TOKEN=argument-1234)
    mkdir mounted
    echo bound >mounted/input
    cat >mounted/Dockerfile <<'END'
FROM sandbox AS build
ARG TOKEN
WORKDIR /src
RUN --mount=type=cache,target=cache/deep --mount=source=input,target=input cat input >cache/deep/kept && ! touch input
RUN --mount=type=cache,target=cache/deep --mount=type=secret,id=key,required --mount=type=secret,id=key,env=KEY \
    echo $(cat cache/deep/kept) $(wc -c </run/secrets/key) ${#KEY} $(ls -A) >/result
RUN mkdir -p /real && ln -s real /linked
RUN --mount=source=input,target=/linked/file --mount=type=cache,target=/o chown 7 /o && cat /real/file && seq 200
RUN --mount=type=cache,target=/o/inner --mount=type=cache,target=/o test "$(stat -c %u /o)" = 7 && touch /o/inner/x
RUN --mount=type=cache,id=/o/inner,target=/i test -e /i/x
FROM scratch
ARG TOKEN
COPY --from=build /bin/busybox /
RUN --mount=from=build,target=/stage ["/busybox", "sh", "-c", "echo $(cat /stage/result) $(ls -A /stage/src) >/result"]
HEALTHCHECK CMD false
CMD ["/busybox", "sh", "-c", ": ${DATABASE_URL:?}; sleep 9999"]
END
    refuses 'needs the secret `key`' "${build[@]}"
    template=$(KEY=secret-5678 "${build[@]}" --secret id=key,env=KEY 2>build.log | jq -r .template_vm) || fail "$(<build.log)"
    prints 200 grep -cE 'stage 1: [0-9]+$' build.log
    blixard vm create mounted --image mounted --memory 128 -e DATABASE_URL=set
    prints 'bound 11 11 cache' guest mounted 'test ! -e /bin -a ! -e /stage -a ! -e /.blixard/mounts; cat /result'
    blixard vm delete mounted --purge
    step "the template's memory has no build argument"
    on 1 qemu-img convert "nbd+unix:///$template.memory@template?socket=$(grep -oP '^unix_socket = "\K[^"]+' n1/glidefs.toml)" memory
    grep -qa DATABASE_URL memory
    exits 1 grep -qaE 'argument-1234|secret-5678' memory
}

# The node pulls the image, so the registry is on its loopback address.
check_private_registry() {
    rm -rf layout rootfs
    add_programs bash
    pack_image private.tar --config.env VERSION=private
    /usr/bin/python3 -W ignore -c 'import crypt; print("ada:" + crypt.crypt("open: sesame", crypt.METHOD_BLOWFISH))' >htpasswd
    printf 'version: 0.1\nstorage: { filesystem: { rootdirectory: %s } }\nhttp: { addr: "127.0.0.1:5001" }\nauth: { htpasswd: { realm: test, path: %s } }\n' \
        "$WORK/private" "$WORK/htpasswd" >private.yml
    on 1 docker-registry serve private.yml >private.log 2>&1 &
    eventually on 1 skopeo copy --quiet --dest-tls-verify=false --dest-creds 'ada:open: sesame' oci-archive:private.tar docker://127.0.0.1:5001/private:1
    blixard namespace create private
    refuses 'whose images every namespace can use' via 1 sdk private_image 127.0.0.1:5001/private:1
    E2B_API_KEY=$(blixard token create private --role operator --namespace private) via 1 sdk private_image 127.0.0.1:5001/private:1
}

check_registry() {
    local version
    start_registry
    add_programs bash
    mkdir moved
    printf 'FROM 127.0.0.1:5000/moved:1\nARG WANTED\nRUN test "$VERSION" = "$WANTED"\n' >moved/Dockerfile
    for version in first second; do
        rm -rf layout
        pack_image moved.tar --config.env "VERSION=$version"
        skopeo copy --quiet --dest-tls-verify=false oci-archive:moved.tar docker://127.0.0.1:5000/moved:1
        blixard image build moved moved --no-cache --build-arg "WANTED=$version"
    done
    blixard image build moved moved --build-arg WANTED=second
}

# certificate NAME OPTION...
certificate() {
    openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj "/CN=$1" -keyout "$1.key" -out "$1.pem" "${@:2}" 2>openssl.log ||
        fail "$(<openssl.log)"
}

# configure N TABLE
configure() {
    sed -i "s|^api.sandboxes = .*|api.sandboxes = $2|" "n$1.toml"
    restart_daemon "$1"
}

check_tls() {
    certificate ca
    certificate boxes -CA ca.pem -CAkey ca.key -addext 'subjectAltName=DNS:*.boxes.test' -addext basicConstraints=CA:FALSE
    configure 3 "{ listen = '0.0.0.0:443', domain = 'boxes.test', certificate_file = '$WORK/boxes.pem', key_file = '$WORK/boxes.key' }"
    (
        ask 3
        log_in
        prints boxes.test printenv E2B_DOMAIN
        export SSL_CERT_FILE="$WORK/ca.pem" NODE_EXTRA_CA_CERTS="$WORK/ca.pem"
        box=$(sdk create)
        for name in commands files port websocket; do sdk "$name" "$box"; done
        sdk call "$box" kill
        check_npm
    )
    configure 3 "$PLAIN_HTTP"
}

check_quota() (
    blixard namespace create team
    log_in --namespace team
    box=$(sdk create)
    blixard namespace set team --vms "$(blixard --json namespace list | jq '.[] | select(.name == "team").used.vms')"
    refuses 'but its quota is' sdk create
    sdk call "$box" kill
    eventually sdk create '{"timeout": 10}'
)

setup
run_steps "${CHECKS[@]}"
