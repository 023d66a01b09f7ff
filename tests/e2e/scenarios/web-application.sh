#!/usr/bin/env bash
# Runs docs/guides/web-application.md on two nodes, then renews its certificate and moves it to another authority.
# Pebble is the authority. Images of the host's programs, in a local registry, stand in for Alpine and PostgreSQL.
# shellcheck disable=SC2016 # The guests expand these variables.
# shellcheck source=tests/e2e/scenarios/cluster.sh
. "$(dirname "$0")/cluster.sh"
# shellcheck source=tests/e2e/scenarios/oci.sh
. "$SCENARIOS/oci.sh"
# shellcheck source=tests/e2e/scenarios/pebble.sh
. "$SCENARIOS/pebble.sh"
PATIENCE=300
GUIDE=$SOURCE/docs/guides/web-application.md
POSTGRES=$(dirname "$(printf '%s\n' /usr/lib/postgresql/*/bin/postgres | sort -V | tail -n 1)")

# push NAME:TAG OPTION...
push() {
    rm -rf layout
    pack_image image.tar "${@:2}"
    skopeo --insecure-policy copy -q --dest-tls-verify=false oci:layout:latest "docker://127.0.0.1:5000/$1"
}

push_images() {
    local version=${POSTGRES%/bin} tag
    start_registry
    add_programs "$POSTGRES/psql"
    add_script apk <<<'true'
    push alpine:3.22 --config.env PATH=/bin
    cp "$(command -v setpriv)" rootfs/drop
    add_files "$(command -v setpriv)" "$POSTGRES"/{postgres,initdb} "$version"/lib/{plpgsql,dict_snowball}.so "${version/lib/share}" /usr/share/zoneinfo/UTC
    add_script entrypoint <<'END'
if [ "$(id -u)" = 0 ]; then
    cp "$POSTGRES_PASSWORD_FILE" /tmp/password && chown web /tmp/password "$PGDATA" && chmod 700 "$PGDATA"
    exec /drop --reuid web --regid web --init-groups "$0"
fi
if [ ! -s "$PGDATA/PG_VERSION" ]; then
    initdb -U postgres --pwfile /tmp/password --wal-segsize 1 && echo 'host all all all md5' >>"$PGDATA/pg_hba.conf"
fi
exec postgres -h 0.0.0.0 -k /tmp
END
    for tag in 17.5 17.6; do
        echo "$tag" >rootfs/etc/version
        push "postgres:$tag" --config.entrypoint /bin/entrypoint --config.stopsignal SIGINT \
            --config.env "PATH=$POSTGRES:/bin" --config.env PGDATA=/var/lib/postgresql/data
    done
}

# Writes the guide's files, and prints its commands. After each `text` block comes a check that the last output had it.
guide_script() {
    awk -v registry=127.0.0.1:5000/ '
        { gsub("docker.io/library/", registry) }
        /^```$/ { if (kind == "sh" && file == "") print "} 2>&1 | tee output"; kind = file = ""; next }
        /^```/ { kind = substr($1, 4); if (split($0, words, "\"") > 1) file = words[2]; else if (kind == "sh") print "{"; next }
        file != "" { print >file; next }
        kind == "sh" { print }
        kind == "text" { print "grep -qF \047" $0 "\047 output" }' "$GUIDE"
}

orders() { grep -c 'Added order' pebble-14000.log; }

push_images
start_authority 14000 3600
start_authority 15000 150
NODE_CONFIG=$(acme_config 14000) start_cluster 2
printf '%s\n' 'resolve = shop.example.com:80:192.0.2.1' 'resolve = shop.example.com:443:192.0.2.1' "cacert = $WORK/root-14000.crt" >.curlrc

step 'the guide'
mkdir shop
(cd shop && guide_script) >guide.sh
# The last command removes everything.
(cd shop && CURL_HOME=$WORK bash -eo pipefail <(head -n -3 ../guide.sh))
prints 17.6 guest db 'cat /etc/version'
prints tmpfs guest db 'grep " /run/secrets " /proc/mounts | cut -d" " -f3'
json_matches 'any(.[]; .name == "db" and .is_vm == false)' blixard --json trash list
prints 1 orders
prints "$(served 1)" served 2
prints 'https://shop.example.com/a?b=c' curl -s -o /dev/null -w '%{redirect_url}' -H 'Host: shop.example.com' 'http://192.0.2.1/a?b=c'
lacks '->' blixard apply -f shop/shop.toml --restart

step 'a tag that was pushed again'
echo 17.6-again >rootfs/etc/version
push postgres:17.6 --config.entrypoint /bin/entrypoint --config.stopsignal SIGINT --config.env "PATH=$POSTGRES:/bin" --config.env PGDATA=/var/lib/postgresql/data
address=$(field db address)
blixard apply -f shop/shop.toml --restart --pull
prints 17.6-again guest db 'cat /etc/version'
prints "$address" field db address

step 'another authority replaces the certificate, and renews it'
blixard ingress create nowhere --host nowhere.example.com --listen 8443 --service web --acme
sed -i s/14000/15000/ n1.toml n2.toml
for node in 1 2; do
    kill_daemon "$node"
    eventually start_node "$node"
done
eventually prints 'visit 3' curl -fsS --cacert root-15000.crt --resolve shop.example.com:443:192.0.2.2 https://shop.example.com
eventually differs "$(served 1)" served 2
json_matches 'any(.[]; .check == "certificates" and (.advice | test("nowhere.*ACME order failed.*port 443")))' sh -c 'blixard --json doctor || true'

step 'the end of the guide'
blixard ingress delete nowhere
(cd shop && bash -eo pipefail <(tail -n 3 ../guide.sh))
# The build's template stays with its image.
json_matches 'all(.name | startswith("t-"))' blixard --json vm list
for kind in deployment service ingress network; do prints '[]' blixard --json "$kind" list; done
blixard volume show db-data >/dev/null
step passed
