#!/usr/bin/env bash
# Functions: a local run, Nix and Python handlers, each kind of failure, scaling, placement, versions, cron and the built-in queue.
# The argument `short` stops after the local run.
# shellcheck disable=SC2016 # Nix expands these.
# shellcheck source=tests/e2e/scenarios/cluster.sh
. "$(dirname "$0")/cluster.sh"
export PIP_NO_INDEX=1 PIP_FIND_LINKS="$BIN/../wheels" TMPDIR="$WORK/tmp"
mkdir tmp src
cat >hello.nix <<'END'
{ event, context }: {
  statusCode = 200;
  body = "Hello from NixOS serverless! Event: ${event.type}";
}
END
cat >src/app.py <<'END'
import os, random, socket, time
def handler(event, context):
    print("got", event.get("type"), event.get("note"))
    return eval(event.get("run", "{'statusCode': 201, 'body': event.get('body')}"))
END
greet() { blixard fn invoke "${2:-hello}" --data "$(jq -n --arg type "$1" '{$type}')" "${@:3}" | jq -r '.body | split(": ")[1]'; }
evaluate() { blixard fn invoke py --data "$(jq -n --arg run "$1" '{$run}')"; }
reply() { blixard --json fn invoke "$1" --data '{"type":"x"}' | jq -r ".$2"; }
status() { blixard --json fn show "$1" | jq -c "$2"; }
logged() { blixard fn logs "$1" | grep "$2"; }
http() { curl -s -m 60 -w ' %{http_code}' -H 'Host: py.example.com' "$@" http://192.0.2.2:8080/; }
# An instance maps its snapshot's memory, and a spare process does not. A pager's file shows as `/`.
instances() { grep -lsE ' rw-p .* (/|/.*/memory)$' /proc/[0-9]*/maps || true; }
qemu_count() { pgrep -c -r R,S,D qemu || true; }
placement() { evaluate 1 >/dev/null && status py '.grants | keys'; }

# For 10 s, the cluster makes only its periodic checks: each node's store probe, and the two markers of a cluster restore.
store_is_idle() { json_matches '.requests == 0' s3_trace '!/probe.!.ping/!.fenced/' sleep 10; }

step 'a local run needs no cluster and leaves nothing behind'
prints test greet test hello.nix --local
prints '' ls tmp
eventually exits 1 pgrep -r R,S,D 'qemu|glidefs|blixardd'

[[ ${1:-} != short ]] || exit 0

step 'a Nix handler gets its event as data'
start_cluster 2
NODE_CONFIG='functions.devices = { gpu = 1 }' add_host 3
blixard cluster invite >invitation
on 3 blixard cluster join invitation -c n3.toml >/dev/null
blixard fn deploy hello hello.nix --pause-after 1h --stop-after 1h
prints cold reply hello start
prints warm reply hello start
for text in test "\${abort \"no\"} '' \\ é"; do prints "$text" greet "$text"; done
refuses "attribute 'type' missing" blixard fn invoke hello
on 3 blixard fn invoke hello --data '{"type":"remote"}' | grep 'Event: remote'

step 'running, paused, zero'
blixard fn update hello --pause-after 1
eventually prints 1 status hello .usage.paused
prints resumed reply hello start
[[ -n $(instances) ]]
blixard fn update hello --stop-after 1
eventually prints '{}' status hello .grants
prints '' instances
# Each node keeps one spare process.
eventually prints 3 qemu_count
eventually store_is_idle

step 'a broken version gets no traffic, and a deploy drops no request'
echo '{ event, context }: {' >broken.nix
refuses 'syntax error' blixard fn deploy hello broken.nix
(while [[ ! -e deployed ]]; do prints load greet load; sleep 0.1; done) &
on 2 blixard fn deploy hello hello.nix --percent 50
for version in 1 2; do eventually prints "$version" reply hello version; done
blixard fn alias hello live 2
touch deployed
wait $!
prints 2 reply hello version
blixard fn rollback hello
prints 1 reply hello version
prints 2 reply hello:2 version

step 'a declared Python function'
echo hunter2 | blixard secret set token
cat >py.toml <<'END'
[[function]]
name = "py"
source = "src"
runtime = "python"
handler = "app.handler"
http = "py.example.com:8080"
timeout_s = 10
memory_mb = 160
max_instances = 3
queue_max = 0
secrets = { TOKEN = "token" }
END
prints 'function py: new' blixard apply -f py.toml --dry-run
blixard apply -f py.toml
prints 'function py: unchanged' blixard apply -f py.toml
prints '"hunter2"' evaluate 'os.environ["TOKEN"]'
eventually prints 'posted 201' http -d posted
logged py 'got http'

step 'clones differ, and a full queue is a 429'
clients=()
for clone in 1 2 3; do
    evaluate '[os.urandom(8).hex(), random.random(), socket.gethostname(), time.sleep(6)][:3]' >"clone$clone" &
    clients+=($!)
done
eventually prints 3 status py .usage.running
refuses 'is full' evaluate 1
wait "${clients[@]}"
prints 9 jq -s 'flatten | unique | length' clone?
prints true evaluate "0 <= time.time() - $(date +%s) + 1 < 30"

step 'each failure has its own error'
refuses Sandbox.Timedout evaluate 'time.sleep(60)' &
refuses ZeroDivisionError evaluate '1 / 0'
refuses Runtime.OutOfMemory evaluate '[b"x" * 4000000 for _ in range(999)]'
refuses 'exit status: 3' evaluate 'os._exit(3)'
refuses ResponseSizeTooLarge evaluate '"x" * 7000000'
head -c 7M /dev/zero | http --data-binary @- | grep ' 413$'
wait $!
prints unaffected greet unaffected

step 'devices and a nearby VM draw an instance away from the node that received the event'
cat py.toml - >placed.toml <<<'devices = { gpu = 1 }'
blixard apply -f placed.toml
eventually prints '["n3"]' placement
# Removing `devices` clears the grants. Both n1 and n3 have the snapshot now.
cat py.toml - >placed.toml <<'END'
near = { role = "data" }

[[vm]]
name = "data"
image = "base"
memory_mb = 128
labels = { role = "data" }
place.on = { id = "n3" }
END
blixard apply -f placed.toml
prints '{}' status py .grants
prints '["n3"]' placement
blixard vm stop data --now

step 'a queued event survives its daemon, and cron fires'
blixard fn update py --on id=nowhere
blixard fn invoke py --async --data '{"note":"queued"}'
kill_daemon 1
eventually start_node 1
refuses 'unknown time zone' blixard fn update py --cron '* * * * *' --time-zone Mars/Base
blixard fn update py --on id=n3 --cron '*/2 * * * * *' --time-zone Asia/Tokyo
eventually logged py 'got None queued'
eventually logged py 'got cron'

step 'deleting leaves no snapshot and no spare process'
for name in hello py; do blixard fn delete "$name"; done
eventually prints '' find n?/functions/snapshots -type f
eventually prints 0 qemu_count
