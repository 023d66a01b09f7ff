#!/usr/bin/env bash
# Functions with their usual libraries, which `scripts/test full` installs. STEPS selects among:
#   postgres   Django with psycopg, and Express with pg, connect at import to a private PostgreSQL VM that scales to zero
#   libraries  Powertools parses the event, and Pillow's image survives the ingress
#   isolation  two namespaces use the same names, and their functions and VMs reach only their own
#   callbacks  a Node.js callback handler runs from a zip file with Windows paths
#   reconnect  a Python instance answers although its first connection to the Runtime API fails
#   uuids      INSTANCES instances of each runtime (default 100) return different UUIDs
#   versions   a versioned runtime comes from a registry, and stays at its digest
# shellcheck disable=SC2016 # The guests expand these variables.
# shellcheck source=tests/e2e/scenarios/cluster.sh
. "$(dirname "$0")/cluster.sh"
# shellcheck source=tests/e2e/scenarios/oci.sh
. "$SCENARIOS/oci.sh"
export LC_ALL=C PIP_NO_INDEX=1 PIP_FIND_LINKS="$BIN/../wheels"
PATIENCE=600 INSTANCES=${INSTANCES:-100} LIBRARIES="$BIN/../frameworks"

get() { curl -sS --fail-with-body -m 300 -H "Host: $1.test" "192.0.2.1${2:-/}" "${@:3}"; }
deploy() { blixard fn deploy "$@" --http "$1.test" --memory 512 --timeout 120 --layer "$LIBRARIES"; }
is_at_zero() { json_matches 'all(.usage.running + .usage.paused == 0)' blixard --json fn list; }

# initdb is slow under emulation, so it runs on the host.
create_database() {
    local bin version
    bin=$(dirname "$(printf '%s\n' /usr/lib/postgresql/*/bin/postgres | sort -V | tail -n 1)") version=${bin%/bin}
    rm -rf rootfs layout
    add_programs "$bin/postgres"
    mkdir -p "rootfs$bin" "rootfs$version/lib"
    mv rootfs/bin/postgres "rootfs$bin"
    cp -rL --parents "${version/lib/share}/timezonesets" /usr/share/zoneinfo/UTC rootfs
    install -d -o nobody /run/data
    env -C / setpriv --reuid nobody "$bin/initdb" -E UTF8 --no-sync --auth trust --username postgres --wal-segsize 1 /run/data >/dev/null
    mv /run/data rootfs
    echo 'host all postgres samenet trust' >rootfs/data/pg_hba.conf
    printf '%s\n' "listen_addresses = '*'" "unix_socket_directories = ''" 'shared_buffers = 16MB' >rootfs/data/postgresql.conf
    chown -R 1000:1000 rootfs/data
    pack_image postgres.tar --config.cmd "$bin/postgres" --config.env PGDATA=/data --config.user web
    blixard network create app
    blixard vm create db --image oci-archive:postgres.tar --memory 256 --network app --health 5432 --idle-after 10
}

check_postgres() {
    local name
    create_database
    cat >app.py <<'END'
from apig_wsgi import make_lambda_handler
from django.conf import settings
from django.core.wsgi import get_wsgi_application
from django.db import connection
from django.http import HttpResponse
from django.urls import path

database = {"ENGINE": "django.db.backends.postgresql", "HOST": "db", "USER": "postgres", "NAME": "postgres", "CONN_MAX_AGE": None}
settings.configure(ROOT_URLCONF=__name__, ALLOWED_HOSTS=["*"], DATABASES={"default": database})
lambda_handler = make_lambda_handler(get_wsgi_application())
connection.connect()
urlpatterns = [path("", lambda it: HttpResponse(connection.cursor().execute("SELECT %s", [it.POST["word"]]).fetchone()[0]))]
END
    cat >index.js <<'END'
const express = require("express");
const database = new (require("pg").Client)({ host: "db", user: "postgres" });
const connected = database.connect();
const app = express().use(express.urlencoded()).post("/", async (request, response) => {
    await connected;
    response.send((await database.query("SELECT $1::text AS word", [request.body.word])).rows[0].word);
});
exports.handler = require("serverless-http")(app);
END
    deploy django app.py --network app --stop-after 1
    deploy express index.js --network app --stop-after 1
    for name in django express; do
        eventually prints suspended field db phase
        eventually is_at_zero
        prints "from $name" get "$name" / -d "word=from+$name"
    done
}

check_libraries() {
    cat >handler.py <<'END'
import base64, io
from aws_lambda_powertools.utilities.parser import parse
from aws_lambda_powertools.utilities.parser.models import LambdaFunctionUrlModel
from PIL import Image

def hello(event, context):
    request, output = parse(event=event, model=LambdaFunctionUrlModel), io.BytesIO()
    Image.open(io.BytesIO(base64.b64decode(request.body))).resize((3, 2)).save(output, "PNG")
    return {"statusCode": 200, "isBase64Encoded": True, "body": base64.b64encode(output.getvalue()).decode()}
END
    deploy resize handler.py --stop-after 1
    printf 'P5 1 1 255 \x80' | get resize / -H 'Content-Type: image/x-portable-graymap' --data-binary @- >resized
    prints '00 00 00 03 00 00 00 02' xargs < <(od -An -tx1 -j16 -N8 resized)
}

# fetch NAMESPACE HOST: the namespace's function sends a request.
fetch() { blixard --namespace "$1" fn invoke api --data "{\"host\": \"$2\"}" | jq -r .; }
# inside NAMESPACE SCRIPT
inside() { blixard --namespace "$1" vm exec "$1-web" -- sh -ec "$2"; }

check_isolation() {
    local team other host
    local -A addresses gateways
    cat >api.py <<'END'
import http.client, os

def handler(event, context):
    if "host" not in event:
        return {"statusCode": 200, "body": os.environ["TEAM"]}
    connection = http.client.HTTPConnection(event["host"], timeout=30)
    connection.request("GET", "/", headers={"Host": "api"})
    return connection.getresponse().read().decode()
END
    for team in shop lab; do
        blixard namespace create "$team"
        blixard --namespace "$team" network create private
        blixard --namespace "$team" vm create "$team-web" --image base --memory 128 --network private --health 80 \
            -- sh -c "printf $team >/run/index.html; exec httpd -f -h /run"
        blixard --namespace "$team" fn deploy api api.py --network private --env "TEAM=$team" --timeout 60
        addresses[$team]=$(field "$team-web" address)
        gateways[$team]=$(inside "$team" "awk '/nameserver/ { print \$2; exit }' /etc/resolv.conf")
    done
    other=lab
    for team in shop lab; do
        for host in api "$team-web"{,.private.internal} "${addresses[$team]}" "${gateways[$team]}"; do
            prints "$team" fetch "$team" "$host"
        done
        prints "$team" inside "$team" 'wget -qO- http://api/'
        refuses gaierror fetch "$team" "$other-web.private.internal"
        for host in "${addresses[$other]}" "${gateways[$other]}"; do
            refuses ConnectionRefusedError fetch "$team" "$host"
        done
        refuses 'Connection refused' inside "$team" "nc -w5 ${addresses[$other]} 80"
        refuses 'timed out' inside "$team" "nc -w5 ${gateways[$other]} 80"
        other=$team
    done
    for team in shop lab; do
        blixard --namespace "$team" fn delete api
        blixard --namespace "$team" vm delete "$team-web" --purge
    done
}

# run_callback CODE
run_callback() { blixard fn invoke legacy --data "$(jq -n --arg run "$1" '{$run}')"; }

check_callbacks() {
    python3 - <<'END'
import zipfile
with zipfile.ZipFile("windows.zip", "w") as archive:
    for name, text in {
        "src\\lib\\": "",
        "src\\lib\\state.js": "exports.word = 'first'",
        "src\\index.js": "const state = require('./lib/state'); exports.handler = (event, context, callback) => eval(event.run)",
    }.items():
        entry = zipfile.ZipInfo(name)
        entry.create_system, entry.external_attr = 0, 0x20  # MS-DOS attributes, without permissions
        archive.writestr(entry, text)
END
    blixard fn deploy legacy windows.zip
    # The response waits for the timer.
    prints '"first"' run_callback 'callback(null, state.word); setTimeout(() => state.word = "second", 2000)'
    prints '"second"' run_callback 'setTimeout(callback, 10, null, state.word)'
    prints null run_callback '"never calls back"'
    refuses RangeError run_callback 'callback(new RangeError())'
    prints 1 run_callback 'setInterval(() => {}, 1000); context.callbackWaitsForEmptyEventLoop = false; callback(null, 1)'
    prints 2 run_callback 'context.succeed(2)'
    blixard fn delete legacy
}

check_reconnect() {
    cat >stalled.py <<'END'
import resource, runtime_client

def next_without_sockets():
    runtime_client.next = original
    limits = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (0, limits[1]))
    try:
        return original()
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, limits)

original, runtime_client.next = runtime_client.next, next_without_sockets
handler = lambda *_: runtime_client.next is original
END
    blixard fn deploy stalled stalled.py
    prints true blixard fn invoke stalled
    blixard fn delete stalled
}

check_uuids() {
    local name number
    printf '%s\n' 'import random, uuid' 'handler = lambda *_: [str(uuid.uuid4()), random.random()]' >uuids.py
    echo 'exports.handler = async () => [require("crypto").randomUUID(), Math.random()]' >uuids.js
    for name in py js; do blixard fn deploy "$name" "uuids.$name" --stop-after 1; done
    for ((number = 0; number < INSTANCES; number++)); do
        eventually is_at_zero
        blixard fn invoke py >>values.py &
        blixard fn invoke js >>values.js
        wait $!
    done
    prints $((4 * INSTANCES)) jq -s 'flatten | unique | length' values.{py,js}
}

# publish VERSION: pushes an image with the layout of AWS's.
publish() {
    rm -rf rootfs layout
    add_programs curl
    install -D /dev/stdin rootfs/var/runtime/bootstrap <<END
#!/bin/sh
api=http://\$AWS_LAMBDA_RUNTIME_API/2018-06-01/runtime/invocation
while id=\$(curl -so /dev/null -w '%header{lambda-runtime-aws-request-id}' \$api/next); do
    curl -s \$api/\$id/response -d "\"$1 \$AWS_EXECUTION_ENV \$_HANDLER \$(ls /var/task)\""
done
END
    pack_image base.tar --config.entrypoint /lambda-entrypoint.sh --config.workingdir /var/task
    skopeo copy --quiet --dest-tls-verify=false oci-archive:base.tar docker://127.0.0.1:5000/lambda/python:3.12
}

check_versions() {
    start_registry
    export BLIXARD_LAMBDA_REGISTRY=127.0.0.1:5000/lambda
    echo 'def handler(event, context): pass' >pinned.py
    refuses 'needs the image 127.0.0.1:5000/lambda/python:3.12' blixard fn deploy pinned pinned.py --runtime python3.12
    publish first
    blixard fn deploy pinned pinned.py --runtime python3.12
    publish second
    blixard fn deploy pinned pinned.py
    prints '"first AWS_Lambda_python3.12 pinned.handler pinned.py"' blixard fn invoke pinned
}

start_cluster 1
run_steps postgres libraries isolation callbacks reconnect uuids versions
